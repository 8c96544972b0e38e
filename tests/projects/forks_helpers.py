"""Helpers that ``test_forks.py`` shares with other test modules."""

TELEMETRY = """
    import sentry_sdk
    from opentelemetry import trace
    from opentelemetry.sdk.logs import LoggerProvider, export as logs
    from opentelemetry.sdk.metrics import MeterProvider, export as metrics
    from opentelemetry.sdk.trace import TracerProvider, export as spans
    from sentry_sdk.integrations.atexit import AtexitIntegration

    class Transport(sentry_sdk.transport.Transport):
        pending = []

        def capture_envelope(self, envelope):
            self.pending.append(envelope.get_event()["message"])

        def flush(self, timeout, callback=None):
            while self.pending:
                note(self.pending.pop())

    sentry_sdk.init(transport=Transport(), default_integrations=False, integrations=[AtexitIntegration()])
    out, NEVER = open("notes", "a"), 10**7
    tracers, loggers = TracerProvider(), LoggerProvider()
    tracers.add_span_processor(spans.BatchSpanProcessor(spans.ConsoleSpanExporter(out=out), None, NEVER))
    trace.set_tracer_provider(tracers)
    exporter = logs.ConsoleLogRecordExporter(out=out)
    loggers.add_log_record_processor(logs.BatchLogRecordProcessor(exporter, schedule_delay_millis=NEVER))
    meters = MeterProvider([metrics.PeriodicExportingMetricReader(metrics.ConsoleMetricExporter(out), NEVER)])

    def work(name):
        sentry_sdk.capture_message(f"event-{name}")
        tracers.get_tracer("shop").start_span(f"span-{name}").end()
        loggers.get_logger("shop").emit(body=f"log-{name}")
        meters.get_meter("shop").create_counter(f"metric-{name}").add(1)
        if name == "b":
            meters.shutdown()
"""
