/* Refreshes a fragment of the page periodically.

   For <div id="…" data-belay-follow="url" data-belay-every="seconds">, the URL must return HTML containing an
   element with the same id, which replaces the current one. Refreshing stops once the replacement has no
   data-belay-follow attribute, and is suspended while the page is hidden or text in the fragment is selected.
   Include refreshing.html to add a status message and a pause button. */
"use strict";

(() => {
  const MAX_INTERVAL_S = 60;
  const TIMEOUT_S = 20;
  const bar = document.querySelector("[data-belay-refreshing]");

  const follow = (id) => {
    let failures = 0;
    let timer = 0;
    let responseSeconds = 0;
    let updatedAt = Date.now();
    let isPaused = false;

    const getFragment = () => document.getElementById(id);

    const scheduleRefresh = () => {
      clearTimeout(timer);
      const fragment = getFragment();
      if (bar) bar.hidden = !fragment || !fragment.dataset.belayFollow;
      if (!fragment || !fragment.dataset.belayFollow || document.hidden || isPaused) return;
      // Poll less often when the server responds slowly.
      const interval = Math.max(Number(fragment.dataset.belayEvery) || 5, 10 * responseSeconds);
      timer = setTimeout(refresh, 1000 * Math.min(MAX_INTERVAL_S, interval * 2 ** failures));
    };

    const refresh = async () => {
      const startedAt = Date.now();
      try {
        const response = await fetch(getFragment().dataset.belayFollow, {
          credentials: "same-origin",
          signal: AbortSignal.timeout(1000 * TIMEOUT_S),
        });
        // A redirect goes to the login page, which means that the session has expired.
        if (response.redirected || response.status === 403 || response.status === 404) {
          showNotice("over", updatedAt);
          return;
        }
        if (!response.ok) throw new Error(response.status);
        const page = new DOMParser().parseFromString(await response.text(), "text/html");
        const fresh = page.getElementById(id);
        if (!fresh) return;
        if (!hasSelection(getFragment())) replaceFragment(getFragment(), fresh);
        updateTabs(page);
        failures = 0;
        updatedAt = Date.now();
        responseSeconds = (updatedAt - startedAt) / 1000;
        showNotice("", updatedAt);
      } catch {
        failures += 1;
        showNotice("stale", updatedAt);
      }
      scheduleRefresh();
    };

    document.addEventListener("visibilitychange", () => {
      if (document.hidden) clearTimeout(timer);
      else if (getFragment() && getFragment().dataset.belayFollow && !isPaused) refresh();
    });
    if (bar) {
      const button = bar.querySelector("button");
      button.addEventListener("click", () => {
        isPaused = !isPaused;
        button.textContent = isPaused ? bar.dataset.start : bar.dataset.stop;
        showNotice(isPaused ? "off" : "", updatedAt);
        if (isPaused) scheduleRefresh();
        else refresh();
      });
    }
    scheduleRefresh();
  };

  /* Explain why the content is outdated, or clear the message if `reason` is empty. */
  const showNotice = (reason, updatedAt) => {
    if (!bar) return;
    const time = new Date(updatedAt).toLocaleTimeString(document.documentElement.lang);
    bar.querySelector("[role=status]").textContent = reason && bar.dataset[reason].replace("{time}", time);
  };

  /* Update the counts on the tabs, if the response has tabs. */
  const updateTabs = (page) => {
    for (const fresh of page.querySelectorAll(".belay-nav a")) {
      document.querySelector(`.belay-nav a[href="${CSS.escape(fresh.getAttribute("href"))}"]`)?.replaceChildren(...fresh.childNodes);
    }
  };

  /* Return whether the user has selected text in the fragment. */
  const hasSelection = (old) => {
    const selection = document.getSelection();
    return selection && !selection.isCollapsed && old.contains(selection.anchorNode);
  };

  /* Replace the fragment, preserving expanded sections, focus and scroll positions. */
  const replaceFragment = (old, fresh) => {
    const openStates = new Map([...old.querySelectorAll("details[data-belay-key]")].map((element) => [element.dataset.belayKey, element.open]));
    for (const element of fresh.querySelectorAll("details[data-belay-key]")) {
      if (openStates.has(element.dataset.belayKey)) element.open = openStates.get(element.dataset.belayKey);
    }
    const scrollOffsets = [...old.querySelectorAll("[tabindex]")].map((element) => [element.scrollLeft, element.scrollTop]);
    const focusable = "a[href], button, summary, [tabindex]";
    const focused = [...old.querySelectorAll(focusable)].indexOf(document.activeElement);
    const label = focused < 0 ? "" : document.activeElement.textContent;
    old.replaceWith(fresh);
    [...fresh.querySelectorAll("[tabindex]")].forEach((element, index) => {
      if (scrollOffsets[index]) [element.scrollLeft, element.scrollTop] = scrollOffsets[index];
    });
    if (focused >= 0) {
      const candidates = [...fresh.querySelectorAll(focusable)];
      const same = candidates[focused] && candidates[focused].textContent === label ? candidates[focused] : candidates.find((element) => element.textContent === label);
      if (same) same.focus({ preventScroll: true });
    }
    announce(fresh);
  };

  /* Announce a status change to screen readers. */
  const announce = (fresh) => {
    const source = fresh.querySelector("[data-belay-say]");
    const live = document.getElementById("belay-live");
    if (source && live && live.textContent !== source.dataset.belaySay) live.textContent = source.dataset.belaySay;
  };

  for (const element of document.querySelectorAll("[data-belay-follow][id]")) follow(element.id);
})();
