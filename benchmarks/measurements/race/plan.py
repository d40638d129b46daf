"""Define the race: its methods, the settings that they may choose from, and the links."""

from dataclasses import dataclass, replace

HOSTS = 2
BASE_STEPS = 80  # of the SSGD run whose held-out loss is the target
SEEDS = (1, 2, 3)  # the first also tunes, which favors the tuned methods
DEFAULT_COMPRESSION = 32  # what the library chooses between hosts
FRAGMENTS = 4  # of DiLoCo
UNCOMPRESSED_STEPS = 2  # PowerSGD's first. PyTorch allows no fewer
PACKAGES = ("torch", "timm", "transformers", "torchft")  # whose versions are recorded

# A link is named by the steps that it takes to carry a model in float32. The value is its one-way latency in ms
LINKS = {1: 0, 4: 0, 16: 0, 64: 25}
NAMES = {
    "dpsgd": "DPSGD, defaults",
    "horovod": "Horovod, fp16",
    "powersgd": "DDP, PowerSGD",
    "diloco": "Streaming DiLoCo",
    "compressed": "DPSGD, N = 128",
}
OURS = ("dpsgd", "compressed")
PEERS = ("horovod", "powersgd", "diloco")


@dataclass(frozen=True)
class Entry:
    """A method with the choices that change the time of its step.

    Attributes:
        batch: A multiple of the model's base batch.
        option: DPSGD's compression, PowerSGD's rank, or the steps between two of DiLoCo's fragments.
    """

    method: str
    batch: int = 1
    option: int = 0

    def __str__(self) -> str:
        option = {"powersgd": "rank", "diloco": "a fragment every"}.get(self.method, "N =")
        return f"batch {self.batch}x, {option} {self.option}" if self.option else f"batch {self.batch}x"

    @property
    def first_steps(self) -> int:
        """How many steps are unlike the later ones, because they allocate memory or are not compressed."""
        return UNCOMPRESSED_STEPS + 1 if self.method == "powersgd" else 1

    @property
    def period(self) -> int:
        """After how many steps the method's work repeats."""
        if self.method == "diloco":
            return FRAGMENTS * self.option
        return 10 if self.method in OURS else 1  # DPSGD renews the directions of its damping that often

    @property
    def guessed_steps(self) -> int:
        """Roughly its steps to the target. A larger batch saves steps, but not in proportion."""
        return round(BASE_STEPS * (0.2 + 0.8 / self.batch))

    def guessed_step(self, link: int) -> float:
        """Return roughly how many local steps a step takes. It decides what is timed, and enters no result."""
        if self.method == "horovod":  # the all-reduce overlaps with the backward pass
            return self.batch / 3 + max(2 * self.batch / 3, link / 2)
        if self.method == "diloco":
            waiting = max(0, link / 2 / FRAGMENTS - (self.option - 1))
            return self.batch + (0.3 + waiting) / self.option
        return self.batch  # the others have one entry each


LOCAL = Entry("local")  # no communication. Its step is the unit of the links
SSGD = Entry("horovod")
ENTRIES = (
    SSGD,
    Entry("dpsgd", option=DEFAULT_COMPRESSION),
    Entry("diloco", option=4),
    Entry("horovod", batch=2),
    Entry("horovod", batch=8),
    Entry("powersgd", option=2),
    Entry("diloco", option=10),
    Entry("compressed", option=128),
)


@dataclass(frozen=True)
class Run:
    """One training run with a complete schedule. Only DiLoCo has an outer optimizer."""

    model: str
    method: str
    batch: int
    option: int
    lr: float
    steps: int = BASE_STEPS
    seed: int = SEEDS[0]
    outer_lr: float | None = None
    outer_momentum: float | None = None

    @property
    def entry(self) -> Entry:
        return Entry(self.method, self.batch, self.option)


def first_guess(model: str, entry: Entry, lr: float) -> Run:
    """Return the run with which tuning starts."""
    run = Run(model, entry.method, entry.batch, entry.option, lr, entry.guessed_steps)
    return replace(run, outer_lr=1.0, outer_momentum=0.5) if entry.method == "diloco" else run
