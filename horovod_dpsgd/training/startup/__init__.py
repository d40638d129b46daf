"""Start a run: parse the command, choose the device, build the model, and check all of it before the first step."""
