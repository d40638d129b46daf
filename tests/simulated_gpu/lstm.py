"""The two operators that an LSTM without cuDNN uses on a GPU. PyTorch has no CPU version of them."""

import torch


def cell(input_gates, hidden_gates, state, input_bias=None, hidden_bias=None):
    gates = input_gates + hidden_gates
    if input_bias is not None:
        gates += input_bias + hidden_bias
    write, keep, value, read = gates.chunk(4, dim=1)
    write, keep, value, read = write.sigmoid(), keep.sigmoid(), value.tanh(), read.sigmoid()
    new_state = keep * state + write * value
    return read * new_state.tanh(), new_state, torch.cat([write, keep, value, read], dim=1)


def cell_backward(output_grad, state_grad, state, new_state, gates, has_bias):
    write, keep, value, read = gates.chunk(4, dim=1)
    output_grad, state_grad = (torch.zeros_like(state) if grad is None else grad for grad in (output_grad, state_grad))
    state_grad = state_grad + output_grad * read * (1 - new_state.tanh() ** 2)
    parts = [
        state_grad * value * write * (1 - write),
        state_grad * state * keep * (1 - keep),
        state_grad * write * (1 - value**2),
        output_grad * new_state.tanh() * read * (1 - read),
    ]
    gates_grad = torch.cat(parts, dim=1)
    return gates_grad, state_grad * keep, gates_grad.sum(0) if has_bias else None


OPERATORS = {
    torch.ops.aten._thnn_fused_lstm_cell.default: cell,
    torch.ops.aten._thnn_fused_lstm_cell_backward_impl.default: cell_backward,
}
