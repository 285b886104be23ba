"""Command lines of the scripts. Elsewhere, only `lib.jobs` knows the names of options.

export_model.py is a short example of a script.
"""

from lib.cli.entry_point import Parser, run
from lib.cli.options import (
    CHANNEL_OPTIONS,
    FOLDER_OPTIONS,
    FROM_WEIGHTS,
    REPO_ROOT,
    SEVERAL,
    add_gap_or_auto,
    add_shared,
    channel_names,
    channel_options,
    check_channels,
    choose_scales,
    image_reader,
    load_base,
    load_composite,
    stored_frame_gap,
    uses_davis,
)
