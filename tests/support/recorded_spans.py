"""Turns tracing on, with the SDK's exporter in memory."""

from contextlib import contextmanager

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raftkit_core.tracing import RaftkitInstrumentor


class Spans(InMemorySpanExporter):
    def __init__(self):
        super().__init__()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self))
        self.tracer = self.provider.get_tracer("test")

    @property
    def ours(self):
        return [span for span in self.get_finished_spans() if span.attributes.get("db.system.name") == "raftkit"]

    def names_and_parents(self):
        """The name of each span of raftkit, with that of the root of its trace."""
        roots = {span.context.trace_id: span.name for span in self.get_finished_spans() if span.parent is None}
        return [(span.name, roots[span.context.trace_id]) for span in self.ours]


@contextmanager
def recorded_spans():
    spans = Spans()
    RaftkitInstrumentor().instrument(tracer_provider=spans.provider)
    try:
        yield spans
    finally:
        RaftkitInstrumentor().uninstrument()
