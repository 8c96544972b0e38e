/* A clock that advances as jobs finish, preloaded into every process that is counted.
 *
 * Valgrind slows a process down about fifty times. In real time, a worker would then claim and ack in smaller
 * groups, whose sizes depend on the machine's load. On this clock, it runs at the same speed everywhere.
 *
 * The library also starts and stops Callgrind. Each process does that for itself when it next reads the clock or
 * ends a wait. All processes share the file in COUNT_STATE, whose layout is that of State in state.py.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/select.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

#define US INT64_C(1000)
#define MS (1000 * US)
#define SECOND (1000 * MS)
/* No timeout is shorter, so that a worker that waits for a batch of ten jobs always sees them all finish. */
#define MIN_WAIT (15 * MS)
#define NEXT(name) static typeof(name) *next; if (!next) next = dlsym(RTLD_NEXT, #name)

static struct {
    int64_t epoch, tick_ns, first, last;
    _Atomic int64_t now, skipped, ticks, started, dumped, own_calls;
} *state;

enum { WARMING, COUNTING, DONE };
static _Atomic int phase;

__attribute__((constructor)) static void open_state(void) {
    if (state) return;
    int file = open(getenv("COUNT_STATE"), O_RDWR);
    state = mmap(NULL, sizeof *state, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (state == MAP_FAILED) perror("COUNT_STATE"), exit(1);
    close(file);
}

static void follow_ticks(void) {
    int64_t ticks = state->ticks;
    if (phase == WARMING && state->first <= ticks && ticks < state->last && RUNNING_ON_VALGRIND) {
        if (atomic_compare_exchange_strong(&phase, &(int){WARMING}, COUNTING)) {
            state->started++;
            CALLGRIND_START_INSTRUMENTATION;
        }
    } else if (phase == COUNTING && ticks >= state->last) {
        if (atomic_compare_exchange_strong(&phase, &(int){COUNTING}, DONE)) {
            CALLGRIND_DUMP_STATS;
            CALLGRIND_STOP_INSTRUMENTATION;
            state->dumped++;
        }
    }
}

/* Called by probe.tick() for each job or step. */
void count_tick(void) {
    state->now += state->tick_ns;
    state->ticks++;
    follow_ticks();
}

/* Reading the time */

static int64_t peek(void) { open_state(); return state->now + state->skipped; }
static int64_t to_ns(const struct timespec *time) { return time->tv_sec * SECOND + time->tv_nsec; }
static struct timespec to_timespec(int64_t ns) { return (struct timespec){ns / SECOND, ns % SECOND}; }
static int64_t origin(clockid_t id) { return id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE ? state->epoch : 0; }

/* CPU time is on this clock too, so a process always appears to have a core to itself. */
int clock_gettime(clockid_t id, struct timespec *time) {
    int64_t now = peek();
    state->now += US; /* Nothing takes no time. */
    follow_ticks();
    *time = to_timespec(origin(id) + now);
    return 0;
}

int gettimeofday(struct timeval *restrict time, void *restrict zone) {
    int64_t now = peek() + state->epoch;
    *time = (struct timeval){now / SECOND, now % SECOND / US};
    return 0;
}

/* Waiting. The kernel knows only real time, so a wait is a series of short ones. */

static int64_t deadline_in(int64_t ns) { return peek() + (ns < MIN_WAIT ? MIN_WAIT : ns); }
static int64_t deadline_at(clockid_t id, const struct timespec *time) {
    int64_t now = peek();
    return deadline_in(to_ns(time) - origin(id) - now);
}

static int64_t slice_until(int64_t deadline) {
    int64_t left = deadline - peek();
    return left < 5 * MS ? 5 * MS : left > 500 * MS ? 500 * MS : left;
}

static void note_own_call(void) { state->own_calls += phase == COUNTING && state->ticks < state->last; }

static int continues(int has_timed_out, int64_t deadline) {
    int error = errno;
    follow_ticks();
    errno = error;
    if (!has_timed_out || peek() >= deadline) return 0;
    note_own_call();
    return 1;
}

int poll(struct pollfd *files, nfds_t count, int ms) {
    NEXT(poll);
    if (ms <= 0) return next(files, count, ms);
    int64_t deadline = deadline_in(ms * MS);
    int ready;
    do ready = next(files, count, slice_until(deadline) / MS);
    while (continues(!ready, deadline));
    return ready;
}

int epoll_pwait(int file, struct epoll_event *events, int count, int ms, const sigset_t *mask) {
    NEXT(epoll_pwait);
    if (ms <= 0) return next(file, events, count, ms, mask);
    int64_t deadline = deadline_in(ms * MS);
    int ready;
    do ready = next(file, events, count, slice_until(deadline) / MS, mask);
    while (continues(!ready, deadline));
    return ready;
}

int epoll_wait(int file, struct epoll_event *events, int count, int ms) {
    return epoll_pwait(file, events, count, ms, NULL);
}

int select(int count, fd_set *reads, fd_set *writes, fd_set *errors, struct timeval *timeout) {
    NEXT(select);
    if (!timeout || !timerisset(timeout)) return next(count, reads, writes, errors, timeout);
    int64_t deadline = deadline_in(timeout->tv_sec * SECOND + timeout->tv_usec * US);
    fd_set *sets[] = {reads, writes, errors}, wanted[3];
    for (int i = 0; i < 3; i++) if (sets[i]) wanted[i] = *sets[i];
    int ready;
    do {
        for (int i = 0; i < 3; i++) if (sets[i]) *sets[i] = wanted[i];
        ready = next(count, reads, writes, errors, &(struct timeval){0, slice_until(deadline) / US});
    } while (continues(!ready, deadline));
    return ready;
}

int sem_clockwait(sem_t *restrict semaphore, clockid_t id, const struct timespec *restrict time) {
    NEXT(sem_clockwait);
    int64_t deadline = deadline_at(id, time);
    int result;
    do {
        struct timespec real;
        syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &real);
        note_own_call();
        real = to_timespec(to_ns(&real) + slice_until(deadline));
        result = next(semaphore, CLOCK_MONOTONIC, &real);
    } while (continues(result && errno == ETIMEDOUT, deadline));
    return result;
}

int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict time) {
    return sem_clockwait(semaphore, CLOCK_REALTIME, time);
}

int clock_nanosleep(clockid_t id, int flags, const struct timespec *time, struct timespec *left) {
    int64_t ns = to_ns(time) - (flags & TIMER_ABSTIME ? origin(id) + peek() : 0);
    return poll(NULL, 0, ns > 0 ? ns / MS + 1 : 0) ? errno : 0;
}

/* Python's only such wait is for the GIL. Without a timeout, threads switch only where they block. */
int pthread_cond_timedwait(pthread_cond_t *restrict condition, pthread_mutex_t *restrict mutex,
                           const struct timespec *restrict time) {
    return pthread_cond_wait(condition, mutex);
}

/* A socket's timeouts would pass in real time. */
int setsockopt(int file, int level, int name, const void *value, socklen_t size) {
    NEXT(setsockopt);
    if (level == SOL_SOCKET && (name == SO_RCVTIMEO || name == SO_SNDTIMEO)) return 0;
    return next(file, level, name, value, size);
}
