#!/usr/bin/env bash
# The events of Python's eventsourcing library are frozen, so an event looks like a record of the moment at which it was triggered. But it
# holds its arguments by reference, hands the same objects to the aggregate, and is serialized only by `save`. If the aggregate keeps a list
# that it was given, and a later event appends to it before the save, the earlier event is stored with the later item. Every replay then
# appends that item again. Nothing fails, and the object that was saved is right: only the stored history is wrong. A save between the two
# events hides this, and a copy of the argument prevents it.
#
# Seen with eventsourcing 9.5.6 and its SQLite store. A cart is created with [a], and b is added:
#   one save: the cart has [a, b], the first event [a, b], the cart read back [a, b, b]
#   a save after each event: the cart has [a, b], the first event [a], the cart read back [a, b]
#   one save, the cart copies its argument: the cart has [a, b], the first event [a], the cart read back [a, b]
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: eventsourcing==9.5.6

python/bin/python - <<'PYTHON'
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate, event


class Cart(Aggregate):
    def __init__(self, items, copies):
        self.items = list(items) if copies else items

    @event("Added")
    def add(self, item):
        self.items.append(item)


def application():
    return Application(env={"PERSISTENCE_MODULE": "eventsourcing.sqlite", "SQLITE_DBNAME": "events.db"})


for name, saves_twice, copies, expected in (
    ("one save", False, False, ["a, b", "a, b", "a, b, b"]),
    ("a save after each event", True, False, ["a, b", "a", "a, b"]),
    ("one save, the cart copies its argument", False, True, ["a, b", "a", "a, b"]),
):
    writer = application()
    cart = Cart(["a"], copies)
    if saves_twice:
        writer.save(cart)
    cart.add("b")
    writer.save(cart)

    reader = application()
    created, _ = reader.events.get(cart.id)
    seen = [", ".join(holder.items) for holder in (cart, created, reader.repository.get(cart.id))]
    print("{}: the cart has [{}], the first event [{}], the cart read back [{}]".format(name, *seen))
    assert seen == expected, "this has changed"
PYTHON
