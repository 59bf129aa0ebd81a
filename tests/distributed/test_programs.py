"""At their own pace workers give DDP's result, whatever state a program keeps, and whichever of them is slower."""

import pytest

from tests.distributed.programs import PROGRAMS, Pull
from tests.simulation.runners import run_workers

pytestmark = pytest.mark.slow
SLOW = {"equal workers": -1, "the first is slower": 0, "the second is slower": 1}


def run(name, slow, folder):
    Pull.slow = slow
    found, expected = PROGRAMS[name](folder)
    assert found == expected, f"{found} in the place of {expected}"
    return True


@pytest.mark.parametrize("paces", SLOW)
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_has_the_result_that_it_has_under_ddp(name, paces, tmp_path):
    assert run_workers(2, run, name, SLOW[paces], tmp_path) == [True, True]
