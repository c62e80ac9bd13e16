"""Durations and sizes as text."""

import pytest

from raftkit_core.types.units import parse_duration_ms, parse_duration_s, parse_size_bytes


@pytest.mark.parametrize(
    ("text", "expected"),
    [("250ms", 250), ("5s", 5000), ("2m", 120_000), ("1.5s", 1500), ("1h", 3_600_000), ("3 s", 3000), ("5", 5), (7, 7)],
)
def test_durations_are_read_as_milliseconds(text: str | int, expected: int) -> None:
    assert parse_duration_ms(text) == expected


@pytest.mark.parametrize(
    ("text", "expected"), [("250ms", 0.25), ("5s", 5.0), ("2m", 120.0), ("5", 5.0), ("0.333", 0.333), ("0.5ms", 0.0005)]
)
def test_durations_are_read_as_seconds(text: str, expected: float) -> None:
    assert parse_duration_s(text) == expected


def test_the_terms_of_a_duration_are_added() -> None:
    assert (parse_duration_s("1h30m"), parse_duration_ms("1d1.5s5ms")) == (5400, 86_401_505)


@pytest.mark.claim("api-snapshot-max-chunk")
@pytest.mark.parametrize(
    ("text", "expected"),
    [("64MiB", 64 * 1024**2), ("1.5GiB", 3 * 512 * 1024**2), ("500kB", 500_000), ("12", 12), (0, 0), ("1 KIB", 1024)],
)
def test_sizes_are_read_as_bytes(text: str | int, expected: int) -> None:
    assert parse_size_bytes(text) == expected


@pytest.mark.claim("api-parseerror-invalidsnapshotpolicy-invalidnumber")
@pytest.mark.parametrize(
    "text", ["", "s", "5 parsecs", "-5s", "0.5ms", "1e3s", "1h30", "1h3x", "٣s", -1, 1.5, True, None]
)
def test_an_invalid_duration_is_refused(text: object) -> None:
    with pytest.raises(ValueError, match="expected a duration like 250ms"):
        parse_duration_ms(text)  # type: ignore[arg-type]


@pytest.mark.parametrize("parse", [parse_duration_ms, parse_duration_s])
def test_a_capital_m_is_neither_months_nor_minutes(parse) -> None:
    for text in "6M", "6 M", "1h30M":
        with pytest.raises(ValueError, match="could be months or minutes"):
            parse(text)
    assert [parse(text) for text in ("6MIN", "6MS", "6H")] == [parse(text) for text in ("6m", "6ms", "6h")]
