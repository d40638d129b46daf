"""Finding a script's objects must not disturb its threads."""

import sys

from horovod_dpsgd.system.instances import instances_of


def test_instances_of_all_subclasses_are_found_once():
    class Base: ...

    class Child(Base): ...

    class Grandchild(Child): ...

    made = [Base(), Grandchild()]
    assert sorted(map(id, instances_of(Base))) == sorted(map(id, made))
    assert instances_of(Child) == made[1:]


def test_no_other_object_is_held_during_the_search():
    """CPython cannot finish `tuple(generator)` in another thread while something else refers to that tuple."""

    class Wanted: ...

    other, references = [], set()

    def count(*_):
        references.add(sys.getrefcount(other))

    sys.setprofile(count)
    try:
        instances_of(Wanted)
    finally:
        sys.setprofile(None)
    assert len(references) == 1
