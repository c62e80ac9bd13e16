"""The kits mark their long cases as ``process``, of which CI runs only a slice."""


def pytest_itemcollected(item):
    """Let every CI run all cases for the recommended storage."""
    if item.path.name == "test_segment_log_storage.py" and item.get_closest_marker("process"):
        item.add_marker("slow")
