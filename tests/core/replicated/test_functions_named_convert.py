"""Only a method that may call ``msgspec.convert`` has its calls watched."""

import msgspec
import msgspec as renamed
import pytest
from msgspec import convert as as_type

from raftkit_core.replicated.tracking.direct_reads import watch_conversions


def convert(price):
    return price


def imports_something():
    import math

    return math.pi


def by_local_name(data):
    from msgspec import convert

    return convert(data, dict)


def by_local_module(data):
    import msgspec as library

    return [library.convert(each, dict) for each in data]


@pytest.mark.parametrize(
    "method",
    [
        lambda data: msgspec.convert(data, dict),
        lambda data: renamed.convert(data, dict),
        lambda data: as_type(data, dict),
        lambda data: by_local_name(data),
        lambda data: by_local_module(data),
        lambda data: data.msgspec.convert(data, dict),
    ],
)
def test_a_use_of_msgspec_is_guarded(method):
    assert watch_conversions(method, ())


@pytest.mark.parametrize(
    "method",
    [lambda data: convert(data), lambda image: image.convert("RGB"), lambda data: convert(imports_something())],
)
def test_another_function_of_that_name_is_not(method):
    assert not watch_conversions(method, ())
