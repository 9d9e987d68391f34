"""All kinds of case. Each is a function that draws a scenario from a seed."""

from . import benchmarks, combinations, ordinary, special

KINDS = benchmarks.KINDS | ordinary.KINDS | combinations.KINDS | special.KINDS
