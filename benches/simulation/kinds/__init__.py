"""All kinds of case, by their names. Each is a function that draws a scenario at random from a seed."""

from . import bad_luck, benchmarks, combinations, front_pages, gateways, kept_exit, ordinary, repetitions, special

KINDS = (
    benchmarks.KINDS
    | ordinary.KINDS
    | combinations.KINDS
    | special.KINDS
    | bad_luck.KINDS
    | gateways.KINDS
    | kept_exit.KINDS
    | repetitions.KINDS
    | front_pages.KINDS
)
