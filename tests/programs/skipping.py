"""State and files that come from the steps that a slower worker would skip."""

from collections import Counter

import torch.distributed as dist

from tests.programs.catalogue import Setting, expect, pl, program
from tests.programs.common import Pull, near


@program(Setting.EQUAL_WORKERS, Setting.FIRST_IS_SLOWER)
def counter_in_the_module(folder):
    class Model(Pull):
        calls = 0

        def loss(self):
            self.calls += 1
            self.target = min(self.calls / 50, 2.0)
            return super().loss()

    model = Model().fit(max_steps=150)
    is_said = all(words in model.said for words in ("waits about 80%", "they change calls", "--shared-attribute"))
    expect((model.calls, model.w.mean().item(), is_said), (150, near(2.0), model.slow >= 0))


@program(Setting.SECOND_IS_SLOWER)
def record_of_a_change_is_lost(folder):
    class Model(Pull):
        def on_train_start(self):
            hear = (clock := self.trainer.strategy.engine.clock).hear
            clock.hear = lambda session, records: hear(session, [each for each in records if each[3] != 50])

        def on_train_batch_end(self, *_):
            self.target += self.global_step == 50

    expect(Model().fit(max_steps=100).target, 2.0)


@program(Setting.FIRST_IS_SLOWER)
def first_worker_of_each_machine_writes(folder):
    class Model(Pull):
        def on_train_batch_end(self, *_):
            if self.global_step % 20 == 0 and self.local_rank == 0:
                (folder / str(self.global_step)).touch()

    Model().fit(max_steps=120)
    expect(len([*folder.iterdir()]), 6)


@program(Setting.FIRST_IS_SLOWER)
def first_worker_writes_files(folder):
    class Writes(pl.Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step % 20 == 0 and trainer.is_global_zero:
                (folder / f"a-{trainer.global_step}").touch()
            if trainer.global_step % 25 == 0 and dist.get_rank() == 0:
                (folder / f"b-{trainer.global_step}").touch()
            if trainer.global_step % 30 == 0:
                self.write(trainer.global_step)

        @pl.utilities.rank_zero_only
        def write(self, step):
            (folder / f"c-{step}").touch()

    Pull().fit(max_steps=120, callbacks=[Writes()])
    expect(Counter(file.name[0] for file in folder.iterdir()), {"a": 6, "b": 4, "c": 4})


@program(Setting.EQUAL_WORKERS, Setting.FIRST_IS_SLOWER)
def first_worker_is_asked_for_in_every_step(folder):
    class Model(Pull):
        def on_train_batch_end(self, *_):
            if self.trainer.is_global_zero and self.global_step % 10 == 0:
                (folder / str(self.global_step)).touch()

    is_said = "read the rank in on_train_batch_end" in Model().fit(max_steps=40).said
    expect((len([*folder.iterdir()]), is_said), (4, Pull.slow >= 0))
