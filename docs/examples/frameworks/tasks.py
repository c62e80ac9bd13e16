"""A Celery task that is retried only if its write certainly had no effect.

Check errors inside the task, because Celery's results keep only their text. It needs
inventory.py and stock.py, as docs/guides/web-frameworks.md describes.
"""

from celery import Celery
from stock import inventory

from raftkit_core.errors import RaftError

REDIS = "redis://127.0.0.1:6379"
app = Celery("tasks", broker=REDIS, backend=REDIS)


@app.task
def add(item: str, count: int) -> int:
    try:
        return inventory.add(item, count).result()
    except RaftError as error:
        if error.retryable and error.outcome == "not_applied":
            raise add.retry(exc=error, countdown=1) from error
        raise
