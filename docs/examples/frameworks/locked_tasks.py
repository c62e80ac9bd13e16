"""A Celery task that runs in one worker at a time.

    celery -A locked_tasks worker

All tasks share one global client.
"""

from celery import Celery

from raftkit_core.errors import WaitTimeout
from raftkit_http import SyncClient

REDIS = "redis://127.0.0.1:6379"
app = Celery("tasks", broker=REDIS, backend=REDIS)
client = SyncClient(["http://127.0.0.1:7401"])


@app.task
def import_orders() -> str:
    try:
        with client.lock("import", wait=0) as held:
            for order in range(3):
                held.raise_if_lost()  # nothing can interrupt a thread
                print("importing", order, "with token", held.token)
            return "imported"
    except WaitTimeout:
        return "another worker imports"
