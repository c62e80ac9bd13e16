"""A pytest plugin. ``--file-seconds FILE`` appends the time of each file of tests, which the scripts of CI add up."""

from collections import Counter


def pytest_addoption(parser):
    parser.addoption("--file-seconds", metavar="FILE", help="append the seconds that each file of tests has taken")


def pytest_terminal_summary(terminalreporter, config):
    path = config.getoption("--file-seconds")
    if path is None or hasattr(config, "workerinput"):  # the main process has the reports of all workers
        return
    seconds = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if hasattr(report, "duration"):
                seconds[report.nodeid.partition("::")[0]] += report.duration
    with open(path, "a", encoding="utf-8") as file:
        file.writelines(f"{total:.2f} {name}\n" for name, total in seconds.items())
