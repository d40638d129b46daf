"""Read the Markdown tables that reports print."""


def cells_of(line):
    return [cell.strip() for cell in line.strip("| ").split("|")]
