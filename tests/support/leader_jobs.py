"""A service whose job records where it runs, and whether it ever overlaps with itself."""

import asyncio


class JobLog:
    def __init__(self):
        self.running, self.begun, self.overlaps = [], [], []

    def service(self, host):
        host.while_leading(self.job, "recorded")

    async def job(self, leadership):
        self.overlaps += [(other, leadership.leader_id) for other in self.running]
        self.begun.append(leadership)
        self.running.append(leadership.leader_id)
        try:
            await asyncio.Event().wait()
        finally:
            self.running.remove(leadership.leader_id)

    def check(self, leader):
        assert (self.running, self.overlaps) == ([leader], [])
        tokens = [(each.term, each.leader_id, each.token) for each in self.begun]
        assert tokens == sorted(tokens) == sorted(tokens, key=lambda each: each[2])
        assert len({each[2] for each in tokens}) >= len({each[:2] for each in tokens})
