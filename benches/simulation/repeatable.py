"""Removes what would differ between two processes that run the same crawl."""

import gc
import itertools
import random
import sys
import uuid
from collections import defaultdict
from collections.abc import Iterator

#: Each class has its own numbers, so that a new class does not change the order of other objects.
_serial_numbers: defaultdict[type, Iterator[int]] = defaultdict(itertools.count)


def make_repeatable(seed: str) -> None:
    random.seed(seed)
    # IDs have their own generator, so that a client that needs one more ID still gets the same jitter.
    ids = random.Random(f"ids {seed}")
    uuid.uuid4 = lambda: uuid.UUID(int=ids.getrandbits(128), version=4)
    # A collection empties weak dictionaries, at a moment that depends on all earlier allocations.
    gc.disable()
    _replace_hashes_of_addresses("crawl_leases")


def _replace_hashes_of_addresses(package: str) -> None:
    """Makes the package's objects hash by serial numbers, because a set would order them by their addresses."""
    modules = [module for name, module in sys.modules.items() if name.startswith(package)]
    for module in modules:
        for item in vars(module).values():
            is_own_class = isinstance(item, type) and item.__module__ == module.__name__
            if is_own_class and item.__hash__ is object.__hash__:
                item.__hash__ = _serial_number


def _serial_number(item: object) -> int:
    """Returns the object's serial number. Objects with `__slots__` cannot store one, so they all get 0."""
    fields: dict[str, int] | None = getattr(item, "__dict__", None)
    if fields is None:
        return 0
    if "_serial_number" not in fields:
        fields["_serial_number"] = next(_serial_numbers[type(item)])
    return fields["_serial_number"]
