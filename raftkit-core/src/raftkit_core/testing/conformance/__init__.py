"""Test suites that check an adapter against its contract. Subclass one in a test module and name your adapter."""
