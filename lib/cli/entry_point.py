"""Run a script as a program: parse options, set up logging, report errors."""

import argparse
import atexit
import difflib
import logging
import os
import re
import shlex
import shutil
import signal
import sys
import traceback
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

import torch
from PIL import Image
from tqdm import tqdm

from lib.cli.types import BOOL
from lib.networks import find_added_files
from lib.runtime import ranks
from lib.runtime.errors import (
    LOST_WORKER,
    InputError,
    OtherRankError,
    RunError,
    is_lost_worker,
    is_out_of_memory,
)
from lib.runtime.importing import PACKAGE, SCRIPTS
from lib.runtime.memory import keep_freed_memory
from lib.runtime.notices import RESULT, current_file, is_new, quiet, silence_readers
from lib.runtime.ranks import is_first_rank, joined_ranks
from lib.runtime.signals import Stop, stop_flag

REPO_ROOT = Path(__file__).resolve().parents[2]

# The optional packages that a feature may import during a run, by the names under which they are imported.
_OPTIONAL = {"cv2": "opencv-python-headless", "matplotlib": "matplotlib", "sklearn": "scikit-learn"}

# Options that people know from other programs.
_NAMES_ELSEWHERE = {"n_segments": "nspix", "n_superpixels": "nspix", "weights": "base_model_weights"}
_NAMES_ELSEWHERE |= {"model": "base_model_weights", "output": "out", "input": "image", "epochs": "train_iter"}
_NAMES_ELSEWHERE |= {"base_model_weights": "init_weights"}

# Option names without dashes, for parameters whose option is named differently.
_OPTIONS = {
    "annotations": "save_annotations",
    "batch_size": "batchsize",
    "compiled": "compile",
    "extra_scale": "optflow_scale",
    "frame_idx": "optflow_data_fr_idx",
    "images": "image",
    "ignore_background": "eval_iou_ignore_background",
    "label_sources": "labels",
    "learning_rate": "lr",
    "n_annotations": "nannotations",
    "n_extra_features": "optflow_deepfdim",
    "n_iter": "niter",
    "n_kept": "keep",
    "n_learned_features": "deepfdim",
    "n_spixels": "nspix",
    "n_steps": "train_iter",
    "n_workers": "nworkers",
    "val_n_spixels": "val_nspix",
}


def option_name(parameter: str) -> str:
    """Return the option name of a parameter, without dashes."""
    return _OPTIONS.get(parameter, parameter)


def with_options(message: str) -> str:
    """Replace parameters in backquotes by their options, and scripts by their commands."""
    return re.sub(r"`([a-z]\w*)`", lambda match: f"--{option_name(match[1])}", with_commands(message))


def runs_as_package() -> bool:
    """Return True if scripts are run as modules of the installed package, and not as files of a clone."""
    is_clone = (REPO_ROOT / f"{PACKAGE}.py").exists()
    return not is_clone or getattr(sys.modules["__main__"], "__package__", None) == PACKAGE


def with_commands(text: str) -> str:
    """Replace the file names of scripts by commands, if the package is installed."""
    if not runs_as_package():
        return text
    is_active = Path(shutil.which("python") or "").parent == Path(sys.executable).parent
    python = "python" if is_active else shlex.quote(sys.executable)
    pattern = rf"(?:python )?(?<![^\s(])({'|'.join(SCRIPTS)})\.py\b"
    return re.sub(pattern, lambda match: f"{python} -m {PACKAGE}.{match[1]}", text)


class Store(argparse.Action):
    """Store the value of an option. If it takes a list, a repeated option appends to that list."""

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        earlier = getattr(namespace, self.dest, None)
        if option_string and self.nargs in ("+", "*") and earlier is not None and earlier is not self.default:
            values = [*earlier, *values]
        setattr(namespace, self.dest, values)


class Parser(argparse.ArgumentParser):
    """Argument parser that shows defaults and reports an error in one line with status 2.

    Every parser has `--version` and `--quiet`. They are no settings of a run: parsed options lack them.
    The help shows the one-line `usage`, the `examples`, the description, and then the options. With
    `main_options`, `--help` lists only these, and `--help_all` lists all.
    """

    known: Sequence[str] = ()  # options of the script that runs

    def __init__(
        self,
        description: str | None,
        *,
        usage: str = "[options]",
        examples: Sequence[str] = (),
        main_options: Sequence[str] = (),
        prog: str | None = None,
    ) -> None:
        if examples:
            description = "examples:\n" + "".join(f"  {each}\n" for each in examples) + f"\n{description}"
        prog = prog or Path(sys.argv[0]).name  # The default may include "python -m".
        super().__init__(
            prog, f"%(prog)s {usage}", description, formatter_class=_HelpFormatter, allow_abbrev=False
        )
        self.register("action", None, Store)
        self._optionals.title = "other options"
        self._main_options = main_options
        if main_options:
            help = "show all options and exit"
            self.add_argument(
                "--help_all", action=_ShowAllOptions, nargs=0, help=help, default=argparse.SUPPRESS
            )
        help = "print the versions and exit"
        self.add_argument("--version", action=_ShowVersions, nargs=0, help=help, default=argparse.SUPPRESS)
        help = "log only results, warnings and errors, and hide progress bars"
        self.add_argument("--quiet", help=help, default=argparse.SUPPRESS, **BOOL)

    def parse_args(self, args: Sequence[str] | None = None) -> argparse.Namespace:  # type: ignore[override]
        args = sys.argv[1:] if args is None else args
        if any(argument == "" or re.fullmatch(r"--\w+=", argument) for argument in args):
            self.error("the value of an option is empty; is a shell variable unset?")
        Parser.known = list(self._option_string_actions)
        parsed, unknown = self.parse_known_args(args)
        if unknown:
            known = {option.lstrip("-"): option for option in self.known}
            names = [argument.partition("=")[0].lstrip("-") for argument in unknown if argument[0] == "-"]
            names = [_NAMES_ELSEWHERE.get(name, name) for name in names]
            nearest = [known[each] for name in names for each in difflib.get_close_matches(name, known, n=1)]
            advice = f"; did you mean {', '.join(dict.fromkeys(nearest))}?" if nearest else ""
            self.error(f"unrecognized arguments: {' '.join(unknown)}{advice}")
        if vars(parsed).pop("quiet", quiet.is_set()):
            quiet.set()
        else:
            quiet.clear()
        return parsed

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse as usual. The columns of a table in `--data_root` count as given options."""
        parsed, unknown = super().parse_known_args(args, namespace)
        if getattr(parsed, "data_root", None):
            from lib.cli.tables import take_table_options  # Inference does not wait for the datasets.

            take_table_options(parsed)
        return parsed, unknown

    def add_to_help(self, name: str, text: str) -> None:
        """Append a clause to the help of the option `--name`."""
        action = self._option_string_actions[f"--{name}"]
        described, separator, default = (action.help or "").partition("; default: ")
        action.help = f"{described}; {text}{separator}{default}"

    def format_help(self, *, shows_all: bool = False) -> str:
        """Return the help with the main options or with all. The options without a group come last."""
        is_short = bool(self._main_options) and not shows_all
        formatter = self._get_formatter()
        formatter.add_usage(self.usage, [], [])
        formatter.add_text(self.description)
        for group in sorted(self._action_groups, key=lambda group: group is self._optionals):
            formatter.start_section(group.title)
            formatter.add_text(None if is_short else group.description)
            for action in group._group_actions:
                if not is_short or action.dest in self._main_options:
                    formatter.add_argument(action)
            formatter.end_section()
        formatter.add_text("--help_all lists all options." if is_short else None)
        formatter.add_text(self.epilog)
        return with_commands(formatter.format_help())

    def error(self, message: str) -> NoReturn:
        line = with_commands(_in_one_line(message))
        self.exit(2, f"{self.prog}: error: {line}\n" if is_first_rank() else None)


class _ShowAllOptions(argparse.Action):
    def __call__(self, parser, namespace, values, option_string=None) -> None:
        print(parser.format_help(shows_all=True), end="")
        parser.exit()


class _ShowVersions(argparse.Action):
    def __call__(self, parser, namespace, values, option_string=None) -> None:
        from ssn_superpixels import __version__  # The scripts also run in a copy without that file.

        print(f"ssn_superpixels {__version__}, torch {torch.__version__}")
        parser.exit()


class _HelpFormatter(argparse.ArgumentDefaultsHelpFormatter, argparse.RawDescriptionHelpFormatter):
    def _get_help_string(self, action: argparse.Action) -> str:
        # Avoids "(default: None)" if an option is required or its help states the default.
        if action.default in (None, []):
            return action.help or ""
        values = action.default if isinstance(action.default, list) else [action.default]
        # These files are part of the checkout or the installed package, wherever the command is run.
        texts = [
            str(each).replace(f"{REPO_ROOT}{os.sep}", "the bundled ").replace(os.sep, "/") for each in values
        ]
        default = " ".join(texts).replace("%", "%%")
        return (super()._get_help_string(action) or "").replace("%(default)s", default)


class _OutputHandler(logging.StreamHandler):
    """Log to standard output, above progress bars; if that fails, end the program without a traceback.

    Warnings and errors are marked as such. Messages name options instead of parameters, and a quiet run
    omits information.
    """

    def emit(self, record: logging.LogRecord) -> None:
        if quiet.is_set() and record.levelno < RESULT:
            return
        message = with_options(record.getMessage()).encode("utf-8", "backslashreplace")
        record.msg, record.args = message.decode(), None  # names of files may be no UTF-8
        if record.levelno >= logging.WARNING:
            record.msg = f"{record.levelname.lower()}: {record.msg}"
        with tqdm.external_write_mode():
            super().emit(record)

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802, the name is from logging
        if isinstance(sys.exc_info()[1], OSError):  # standard output is closed, or its disk is full
            # What is still buffered must not fail again when Python ends.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            sys.exit(1)
        super().handleError(record)


def run(main: Callable[[], object]) -> NoReturn:
    """Run a script; exit with status 2 after bad input and status 1 after a failed run.

    An error is reported in one line. Under `torchrun` only rank 0 logs; every rank reports its own errors.
    """
    os.environ["MPLBACKEND"] = "agg"  # figures go to files; a notebook names a backend that may be missing
    warnings.formatwarning = _format_warning
    warnings.simplefilter("always", append=True)  # Python would show a warning only for the first file.
    status = 0
    try:
        keep_freed_memory()
        silence_readers()
        Image.MAX_IMAGE_PIXELS = None  # images of satellites are large
        with joined_ranks(), stop_flag.set_by_signals():
            level = logging.INFO if is_first_rank() else logging.ERROR
            logging.basicConfig(level=level, format="%(message)s", handlers=[_OutputHandler(sys.stdout)])
            main()
    except OtherRankError:
        status = 1
    except (InputError, OSError) as error:
        if _is_from_edited_code(error.__cause__ or error):
            traceback.print_exception(error.__cause__ or error)
        status = _report("; ".join([str(error) or type(error).__name__, *getattr(error, "__notes__", ())]), 2)
    except ModuleNotFoundError as error:
        if error.name not in _OPTIONAL:
            raise
        status = _report(f"the package {error.name} is missing: pip install {_OPTIONAL[error.name]}", 2)
    except RunError as error:
        status = _report(str(error), 1)
    except (MemoryError, RuntimeError) as error:
        if is_out_of_memory(error):
            needing_memory = ("--batchsize", "--crop_size", "--nworkers")
            is_inference = "--out_of_core" in Parser.known  # of a single image, or the first frame of a video
            advice = [f"lower {each}" for each in needing_memory if each in Parser.known and not is_inference]
            advice.append("use --spixel_size or smaller images" if is_inference else "use smaller images")
            status = _report(f"out of memory; {', '.join(advice)}", 1)
        elif "InvalidCxxCompiler" in str(error):  # PyTorch looks for the compiler at the first forward pass
            status = _report("--compile needs a C++ compiler, and none was found", 2)
        elif is_lost_worker(error):  # PyTorch may raise this one anywhere
            status = _report(LOST_WORKER, 1)
        else:
            raise
    except KeyboardInterrupt as stop:
        # Shell convention: 128 plus the number of the signal that ended the program.
        status = 128 + (stop.number if isinstance(stop, Stop) else signal.SIGINT)
        if stop_flag.has_busy_threads:  # After a second Ctrl-C, Python would still wait for them.
            os._exit(status)
    atexit.register(signal.signal, signal.SIGINT, signal.SIG_IGN)  # Ctrl-C while Python ends: no traceback
    ranks.exit_status = status
    sys.exit(status)


def _is_from_edited_code(error: BaseException) -> bool:
    """Return True if an error that is usually reported in one line comes from code that users edit.

    These are their network files, and for errors of the system also the losses, which open no files.
    """
    files = find_added_files()
    if isinstance(error, OSError):
        files += [REPO_ROOT / name for name in ("model.py", "lib/losses.py", "lib/training/tasks.py")]
    visited = [frame.filename for frame in traceback.extract_tb(error.__traceback__)]
    visited += [error.filename or ""] if isinstance(error, SyntaxError) else []
    return not isinstance(error, InputError) and any(Path(file).resolve() in files for file in visited)


def _format_warning(message: Warning | str, *location: object, **source: object) -> str:
    """Format a Python warning like a logged one, with the file that caused it; a repeated one is empty."""
    file, text = current_file.get(), with_options(str(message))
    line = f"warning: {text}\n" if file is None or str(file) in text else f"warning: {file}: {text}\n"
    return line if is_new(line) else ""


def _report(message: str, status: int) -> int:
    if message.startswith("Caught ") and "\nOriginal Traceback" in message:
        # An error in a data loader worker arrives as the text of a traceback: its last line is the error.
        message = message.splitlines()[-1].removeprefix(f"{InputError.__module__}.{InputError.__name__}: ")
    print(f"{Path(sys.argv[0]).name}: error: {with_options(_in_one_line(message))}", file=sys.stderr)
    return status


def _in_one_line(text: str) -> str:
    """Escape line breaks and other control characters, which names of files may hold."""
    return re.sub(r"[\x00-\x1f\x7f]", lambda match: repr(match[0])[1:-1], text.strip())
