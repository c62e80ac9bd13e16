"""The two ways to upgrade a class that has named no ``run_on``."""

from cloakroom import Cloakroom


class Kept(Cloakroom, run_on="all"):
    pass


class Switched(Cloakroom, run_on="leader", since=2):
    pass
