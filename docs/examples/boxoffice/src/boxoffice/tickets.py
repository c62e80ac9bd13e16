"""The worker that sends the tickets. Any number of them may run."""

import asyncio
import logging

from raftkit_core.errors import RaftError

from .office import Office, Refused

log = logging.getLogger("boxoffice")


async def send_tickets(office: Office) -> None:
    while True:
        try:
            job = await office.tickets.take(visibility_timeout=60)
            booking = await office.booking(job.item)
            log.info("ticket for seat %r goes to %r", booking.seat, booking.email)  # send a mail here
            await office.tickets.ack(job.receipt)
        except (RaftError, Refused) as error:  # a job without an ack is delivered again
            log.warning("tickets are delayed: %s", error)
            await asyncio.sleep(1)
