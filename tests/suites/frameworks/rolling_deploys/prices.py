"""A helper module of the first release."""

import random


def price_of(item):
    return random.randint(100, 199)
