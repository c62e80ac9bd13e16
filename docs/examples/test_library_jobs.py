"""The batch jobs, without a cluster. ``until`` and ``advance`` move the clock."""

from library_jobs import Jobs

from raftkit_core.testing import advance, rehearse


def test_the_batch_jobs() -> None:
    library = rehearse(Jobs)
    for number in range(500):
        library.add(f"isbn-{number}", "Lem" if number % 2 else "Le Guin", []).result()

    library.fill().result()
    library.is_filling().until(lambda is_busy: not is_busy, timeout=60).result()
    assert library.find("isbn-499").result().tags == ["catalogued"]

    library.remove_author("Lem").result()
    library.is_leaving("Lem").until(lambda is_busy: not is_busy, timeout=60).result()
    assert library.count_of("Lem").result() == 0

    library.keep_only(days=30).result()
    assert library.count_of("Le Guin").result() == 250
    library.keep_only(days=0).result()
    advance(library, seconds=1)
    assert library.count_of("Le Guin").result() == 0
