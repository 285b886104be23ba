"""Fine-tune a click network on backgrounds, and keep its masks of objects nearly as they are.

This makes the pretrained network from that of version 1.19.0. The data is that of train_clicks.py, and the
defaults need 7 GB of memory.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import train_clicks
from lib import cli
from lib.interactive.network import load_click_network
from lib.training.clicks.run import finetune_on_backgrounds


def main(argv: Sequence[str] | None = None) -> Path:
    """Train, and return the path of the checkpoint."""
    parser = train_clicks.build_parser()
    parser.description, parser.usage = __doc__, f"{parser.usage} weights"
    parser.add_argument("weights", type=Path, help="start from this click network")
    parser.set_defaults(n_scenes=2000, train_iter=1500)
    args = parser.parse_args(argv)
    return train_clicks.run(args, partial(finetune_on_backgrounds, load_click_network(args.weights)))


if __name__ == "__main__":
    cli.run(main)
