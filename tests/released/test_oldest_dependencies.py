"""The oldest dependencies that the packages admit are enough for a cluster, models, traces and the storage kit."""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import clean_commands
import pytest
from old_version import PACKAGES, ROOT, STEP_S

from redis_storage.redis_servers import BINARIES, NO_SERVER, STRICT, RedisServer

pytestmark = [pytest.mark.installs, pytest.mark.timeout(300)]

EXTRAS = {"raftkit-core": "[testing,opentelemetry]", "raftkit-http": "[tls,fast]"}

OPTIONAL = ("pydantic>=2.12", "opentelemetry-sdk>=1.20")
"""The manual names that pydantic. The SDK records the spans."""
MODEL_AND_SPAN = """
import pydantic
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from raftkit_core import Replicated, command, open_raft, query
from raftkit_core.tracing import RaftkitInstrumentor

class Order(pydantic.BaseModel):
    count: int = pydantic.Field(gt=0)

class Shop(Replicated, name="shop/1"):
    orders: list[Order]

    @command
    def add(self, order: Order) -> None:
        self.orders.append(order)

    @query
    def last(self) -> Order:
        return self.orders[-1]

provider, spans = TracerProvider(), InMemorySpanExporter()
provider.add_span_processor(SimpleSpanProcessor(spans))
RaftkitInstrumentor().instrument(tracer_provider=provider)
with open_raft("n1", network="memory:", data_dir="shop", state_machine=Shop) as raft:
    raft.initialize(["n1"])
    Shop(raft).add(Order(count=2))
with open_raft("n1", network="memory:", data_dir="shop", state_machine=Shop) as raft:
    print(pydantic.VERSION, repr(Shop(raft).last().result()), [span.name for span in spans.get_finished_spans()])
"""

Command = Callable[..., str]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder whose ``environment`` has the lowest version of every direct dependency."""
    if shutil.which("uv") is None:
        pytest.skip("needs uv on PATH: see CONTRIBUTING.md")
    folder = tmp_path_factory.mktemp("oldest")
    clean_commands.run("uv", "venv", "-q", "--python", sys.executable, "environment", cwd=folder, seconds=STEP_S)
    clean_commands.run(
        *("uv", "pip", "install", "-q", "--no-config", "--no-sources", "--resolution", "lowest-direct"),
        *("--python", "environment", *(f"{ROOT / name}{EXTRAS.get(name, '')}" for name in PACKAGES), *OPTIONAL),
        cwd=folder,
        seconds=STEP_S,
    )
    return folder


@pytest.fixture
def raftkit(folder: Path) -> Command:
    def run(*words: str) -> str:
        command = folder / "environment" / "bin" / "raftkit"
        return clean_commands.run(command, *words, cwd=folder, seconds=240, RAFTKIT_CONFIG_DIR=str(folder))

    return run


def test_a_cluster_loses_nothing(raftkit: Command) -> None:
    raftkit("demo", "--storage", "sqlite:", "--deadline", "180s")


def test_a_model_is_stored_and_its_calls_are_traced(folder: Path) -> None:
    (folder / "shop.py").write_text(MODEL_AND_SPAN)
    output = clean_commands.run(folder / "environment/bin/python", "-W", "error", "shop.py", cwd=folder, seconds=60)
    assert output.startswith("2.12.0 Order(count=2) [")
    assert "'add', 'last']" in output


def test_sqlite_keeps_the_storage_contract(raftkit: Command) -> None:
    raftkit("plugins", "check", "sqlite:n1.db")


@pytest.mark.skipif(not BINARIES, reason=NO_SERVER)
def test_redis_keeps_the_storage_contract(raftkit: Command, tmp_path: Path) -> None:
    server = RedisServer(next(iter(BINARIES.values())), tmp_path, dict(STRICT))
    server.start()
    try:
        raftkit("plugins", "check", f"redis://127.0.0.1:{server.port}/0?prefix={{case}}")
    finally:
        server.stop()
