"""Keeps new ids above those of imported rows."""

from dataclasses import dataclass

from raftkit_core import Replicated, command
from raftkit_core.testing import rehearse


@dataclass
class Booking:
    id: int
    guest: str


class Office(Replicated, name="office/1"):
    bookings: dict[int, Booking]
    highest_loaded_id: int = 0

    @command
    def load(self, rows: list[Booking]) -> None:
        for row in rows:
            if row.id in self.bookings:
                raise ValueError(f"booking {row.id} exists already")
            self.bookings[row.id] = row
            self.highest_loaded_id = max(self.highest_loaded_id, row.id)

    @command
    def book(self, guest: str) -> int:
        booking = Booking(self.highest_loaded_id + self.new_id(), guest)
        self.bookings[booking.id] = booking
        return booking.id


def test_new_ids_are_above_the_loaded_ones() -> None:
    office = rehearse(Office)
    office.load([Booking(number, "ann") for number in range(1, 1001)]).result()
    assert 1000 < office.book("bob").result() < office.book("eve").result()
