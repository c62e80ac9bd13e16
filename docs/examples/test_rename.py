"""Renames fields and an attribute in the code, and keeps their stored names."""

from dataclasses import dataclass

import msgspec
from pydantic import BaseModel, Field

from raftkit_core import Replicated, command
from raftkit_core.testing import check_upgrade


class OldNames(Replicated, name="hall/1"):
    @dataclass
    class Seat:
        no: int

    class Guest(BaseModel):
        mail: str

    taken: list[tuple[Seat, Guest]]

    @command
    def book(self, number: int, email: str) -> list[str]:
        self.taken.append((self.Seat(no=number), self.Guest(mail=email)))
        return [f"{seat.no} {guest.mail}" for seat, guest in self.taken]


class NewNames(Replicated, name="hall/1"):
    # A dataclass may become a struct, which can name the stored field.
    class Seat(msgspec.Struct):
        number: int = msgspec.field(name="no")

    # A model keeps its field, and gains an alias and a property.
    class Guest(BaseModel):
        mail: str = Field(alias="email")

        @property
        def email(self) -> str:
            return self.mail

        @email.setter
        def email(self, value: str) -> None:
            self.mail = value

    taken: list[tuple[Seat, Guest]]

    @property
    def bookings(self) -> list[tuple[Seat, Guest]]:  # an attribute gains a property
        return self.taken

    @command
    def book(self, number: int, email: str) -> list[str]:
        self.bookings.append((self.Seat(number=number), self.Guest(email=email)))
        return [f"{seat.number} {guest.email}" for seat, guest in self.bookings]


def test_the_names_can_change_and_change_back() -> None:
    for old, new in ((OldNames, NewNames), (NewNames, OldNames)):
        check_upgrade(old, new, lambda hall: hall.book(7, "ann@example.org").result())
