"""All kinds of case. Each is a function that draws a scenario from a seed."""

from . import bad_luck, benchmarks, combinations, gateways, kept_exit, ordinary, repetitions, special

KINDS = (
    benchmarks.KINDS
    | ordinary.KINDS
    | combinations.KINDS
    | special.KINDS
    | bad_luck.KINDS
    | gateways.KINDS
    | kept_exit.KINDS
    | repetitions.KINDS
)
