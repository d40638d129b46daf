"""A stand-in for an optimizer that loops over epochs."""

from horovod_dpsgd.script.epochs import Epochs
from horovod_dpsgd.script.state.progress import Progress


class Learner:
    """Counts steps as an optimizer does. states: what it could have saved or handed over, by step."""

    def __init__(self, size=1, state=None):
        self.step, self.progress, self.states = 0, Progress(size), {}
        if state:
            self.load(state)

    def load(self, state):
        self.step = state[0]
        self.progress.load_state_dict(state[1])

    def train(self, loader, steps=None, accumulate=1, jumps=(), count=3, begin_epoch=lambda epoch: None):
        """Returns the epochs' numbers, each followed by its batches. jumps: the states to load in some steps."""
        seen = []
        for epoch, batches in Epochs(loader, steps, self.progress, lambda: self.step).until(count, lambda step: None):
            seen.append(str(epoch))
            begin_epoch(epoch)
            for number, batch in enumerate(batches, 1):
                seen.append(batch)
                if number % accumulate == 0:
                    if self.step in jumps:
                        self.load(jumps[self.step])
                    self.states[self.step] = self.step, self.progress.state_dict()
                    self.step += 1
                    self.progress.note_step(1)
        return seen
