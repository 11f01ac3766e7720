"""Exports of a committed model: a ``torch.export`` program, ONNX, a state dict or a PEFT adapter."""
