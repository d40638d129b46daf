"""The paper's acoustic model (Section 4.2), which predicts the tied state of each frame of speech."""

from torch import Tensor, nn


class AcousticModel(nn.Module):
    """Bidirectional LSTM layers, a linear bottleneck, and an output for each tied state.

    input: features a frame; states: number of tied states K; layers: LSTM layers; cells: in a layer, half of them for
    each direction; bottleneck: its width (None: no bottleneck).

    The defaults are the paper's model, with 43,154,944 parameters. Its dimensions are remembered from the IBM papers it
    refers to, and fit the model size and the memory per sample that the paper gives.
    """

    def __init__(
        self, input: int = 260, states: int = 32_000, layers: int = 6, cells: int = 1024, bottleneck: int | None = 256
    ) -> None:
        super().__init__()
        self.lstm = nn.LSTM(input, cells // 2, layers, batch_first=True, bidirectional=True)
        self.bottleneck = nn.Linear(cells, bottleneck) if bottleneck else nn.Identity()
        self.output = nn.Linear(bottleneck or cells, states)

    def forward(self, frames: Tensor) -> Tensor:
        """Return logits [B, T, states] for frames [B, T, input]. The LSTM's state is reset for every sequence."""
        hidden, _ = self.lstm(frames)
        return self.output(self.bottleneck(hidden))
