"""Mutation testing: a mutant is a deliberate bug. The simulator must find each of them."""

from selftest.mutants import autopilot as autopilot
from selftest.mutants import clients as clients
from selftest.mutants import damage as damage
from selftest.mutants import divergence as divergence
from selftest.mutants import elections as elections
from selftest.mutants import environment as environment
from selftest.mutants import followers as followers
from selftest.mutants import keys as keys
from selftest.mutants import lasting as lasting
from selftest.mutants import leaders as leaders
from selftest.mutants import levels as levels
from selftest.mutants import locks as locks
from selftest.mutants import log_storage as log_storage
from selftest.mutants import memberships as memberships
from selftest.mutants import reads as reads
from selftest.mutants import restores as restores
from selftest.mutants import sessions as sessions
from selftest.mutants import snapshots as snapshots
from selftest.mutants import soundness as soundness
from selftest.mutants import timers as timers
from selftest.mutants.mutant import MUTANTS as MUTANTS
from selftest.mutants.mutant import Mutant as Mutant
from selftest.mutants.mutant import Patch as Patch
from selftest.mutants.mutant import applied as applied
