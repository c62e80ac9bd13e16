"""A node stores the checksums of 0.1.21 for a JSON command, so a retry may cross the upgrade. They differ only where
that release has lost digits, or where a validator changes the request."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import clean_commands
import pytest

pytestmark = [pytest.mark.released, pytest.mark.timeout(400), pytest.mark.parametrize("version", ["0.1.21"])]


def outcomes(old_python, kind, folder):
    """Return the result and the checksums of each request, in the release and today."""
    script = Path(__file__).with_name("print_checksums.py")

    def printed(python):
        return json.loads(clean_commands.run(python, script, kind, cwd=folder, seconds=180))

    with ThreadPoolExecutor() as threads:
        old, new = threads.map(printed, (old_python, sys.executable))
    assert old.keys() == new.keys()
    return old, new


@pytest.mark.parametrize("kind", ["on_leader", "on_every_node"])
@pytest.mark.thorough(only="on_every_node")
def test_checksums_change_only_where_digits_were_lost(old_python, tmp_path, kind):
    old, new = outcomes(old_python, kind, tmp_path)
    lost = {request for request in old if old[request][0] != new[request][0]}
    assert {request for request in old if old[request][1] != new[request][1]} == lost
    assert 0 < len(lost) < len(old) / 4
    assert not [request for request in lost if "12.5" in request or "12.0" in request or '"25.10"' in request]
    assert all(check >> 32 for _, check in old.values()), "each request has its own checksum beside its command's"


def test_the_checksum_of_a_request_changes_only_if_a_validator_changes_it(old_python, tmp_path):
    old, new = outcomes(old_python, "validators", tmp_path)
    for request, (result, check) in old.items():
        new_result, new_check = new[request]
        assert (new_result, new_check % 2**32) == (result, check % 2**32), request
        assert (new_check == check) == request.endswith("unchanged"), request
