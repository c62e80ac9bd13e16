"""A release turns the jobs of a queue from addresses into records. The two classes are versions of one file."""

from dataclasses import dataclass

from raftkit_core import Replicated, migration
from raftkit_core.recipes import WorkQueue
from raftkit_core.testing import check_upgrade


@dataclass
class Mail:
    to: str
    subject: str = "Welcome"


class First(Replicated, name="mailer/1"):
    jobs: WorkQueue[str]


class Second(Replicated, name="mailer/1"):
    jobs: WorkQueue[str | Mail]

    @migration(1, each="jobs")
    def to_records(self, job: str | Mail) -> Mail:
        return Mail(to=job) if isinstance(job, str) else job


def test_a_waiting_job_becomes_a_record() -> None:
    mailer = check_upgrade(First, Second, lambda old: old.jobs.put("ann@example.org").result())
    assert mailer.jobs.take().result().item == Mail("ann@example.org")
