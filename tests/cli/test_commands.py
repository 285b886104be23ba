"""Options, errors and exit statuses of a script."""

import logging
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import inference_base_model
from helpers import fails_with
from lib import cli
from lib.cli.options import add_fields, read_fields
from lib.cli.types import FLAG, count_range, existing_dir, number, port_int
from lib.runtime.errors import InputError, RunError
from lib.runtime.notices import RESULT
from lib.training.recipe import CountRange, Recipe
from ssn_superpixels import __version__


def make_parser():
    parser = cli.Parser("test")
    cli.add_shared(parser, "nspix", "levels", "niter", "pos_scale")
    parser.add_argument("--flag", **FLAG)
    parser.add_argument("--share", type=number(float, low=0, below=1))
    parser.add_argument("--port", type=port_int)
    parser.add_argument("--range", type=count_range)
    parser.add_argument("--root", type=existing_dir)
    return parser


@pytest.mark.parametrize(
    ("argv", "name", "value"),
    [
        ("", "flag", False),
        ("--flag", "flag", True),
        ("--flag=false", "flag", False),
        ("--share 0", "share", 0),
        ("--range 50-500", "range", CountRange(50, 500)),
        ("--range 7", "range", CountRange(7, 7)),
        ("--levels 4 9 --levels 2", "levels", [4, 9, 2]),
    ],
)
def test_values_of_options(argv, name, value):
    assert getattr(make_parser().parse_args(argv.split()), name) == value


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ("--flag yes", "argument --flag: expected True or False, got 'yes'"),
        ("--nspix 0", "argument --nspix: expected an integer of at least 1, got '0'"),
        ("--nspix 2.5", "got '2.5'"),
        ("--nspix 99999999999999999999", "got '99999999999999999999'"),
        ("--pos_scale nan", "argument --pos_scale: expected a finite number of at least 0, got 'nan'"),
        ("--pos_scale inf", "got 'inf'"),
        ("--share 1", "expected a finite number of at least 0 and below 1"),
        ("--port 70000", "expected an integer of at least 1 and below 65536"),
        ("--range 500-50", "expected the lower end of a range first"),
        ("--range 50-", "expected an integer of at least 1, got ''"),
        ("--root=two\nlines", r"no folder two\nlines"),
        ("--root=", "the value of an option is empty; is a shell variable unset?"),
        ("--nspx 300", "unrecognized arguments: --nspx 300; did you mean --nspix?"),
        ("--pos-scale=3 -nitr", "arguments: --pos-scale=3 -nitr; did you mean --pos_scale, --niter?"),
        ("cat.jpg", "unrecognized arguments: cat.jpg"),
    ],
)
def test_bad_options_end_in_one_line(argv, message, capsys):
    with pytest.raises(SystemExit) as caught:
        make_parser().parse_args(argv.split(" "))
    assert caught.value.code == 2
    error = capsys.readouterr().err
    assert error.count("\n") == 1
    assert message in error


def test_fields_of_a_dataclass_are_options():
    parser = cli.Parser("test")
    add_fields(parser, Recipe)
    recipe = read_fields(vars(parser.parse_args(["--nspix=7-9", "--lr=1"])), Recipe)
    assert recipe == Recipe(n_spixels=CountRange(7, 9), learning_rate=1)


def test_help_shows_defaults_and_paths_in_the_repository():
    parser = cli.Parser("test")
    parser.add_argument(
        "--image", default=[str(cli.REPO_ROOT / "demo" / "cat.jpg"), "100%.png"], help="images"
    )
    assert "images (default: the bundled demo/cat.jpg 100%.png)" in " ".join(parser.format_help().split())


def run(main):
    """Run a script in this process; return its exit status."""
    with pytest.raises(SystemExit) as caught:
        cli.run(main)
    return caught.value.code


@pytest.mark.parametrize(
    ("error", "status", "message"),
    [
        (InputError("5 is too many", parameter="n_spixels"), 2, "--nspix 5 is too many"),
        (FileNotFoundError(2, "No such file", "x.txt"), 2, "[Errno 2] No such file: 'x.txt'"),
        (RunError("lower `batch_size`"), 1, "lower --batchsize"),
        (ModuleNotFoundError("No module", name="cv2"), 2, "the package cv2 is missing: pip install opencv"),
        (MemoryError(), 1, "out of memory; lower --batchsize, use smaller images"),
        (torch.OutOfMemoryError("CUDA out of memory. Tried"), 1, "out of memory; lower --batchsize, use"),
        (RuntimeError("DataLoader worker (pid 5) is killed"), 1, "a worker process crashed or was killed;"),
        (RuntimeError("unable to allocate shared memory(shm)"), 1, "a worker process crashed or was killed;"),
        (
            InputError(f"Caught x\nOriginal Traceback\n{InputError.__module__}.InputError: a is empty"),
            2,
            "a is empty",
        ),
    ],
)
def test_errors_end_in_one_line(error, status, message, capsys):
    def main():
        parser = cli.Parser("test")
        parser.add_argument("--batchsize")
        parser.parse_args([])
        raise error

    assert run(main) == status
    printed = capsys.readouterr().err
    assert printed.count("\n") == 1
    assert printed.partition(": error: ")[2].startswith(message)


def test_bugs_keep_their_traceback():
    with pytest.raises(ValueError, match="invalid literal"):
        cli.run(lambda: int("x"))


@pytest.mark.parametrize(("argv", "shown"), [([], ["step 1", "ASA 0.9"]), (["--quiet"], ["ASA 0.9"])])
def test_quiet_run_logs_results(argv, shown, monkeypatch, capsys):
    monkeypatch.setattr(logging.root, "handlers", [])  # those of pytest
    monkeypatch.setattr(logging.root, "level", logging.WARNING)

    def main():
        cli.Parser("test").parse_args(argv)
        logging.info("step 1")
        logging.log(RESULT, "ASA 0.9")

    assert run(main) == 0
    assert capsys.readouterr().out.splitlines() == shown


def test_version(capsys):
    assert run(lambda: cli.Parser("test").parse_args(["--version"])) == 0
    assert capsys.readouterr().out == f"ssn_superpixels {__version__}, torch {torch.__version__}\n"


def start(program, stdout=subprocess.PIPE, **options):
    options = {"cwd": cli.REPO_ROOT, "stdout": stdout, "stderr": subprocess.PIPE, "text": True, **options}
    return subprocess.run([sys.executable, "-c", program], **options)


@pytest.mark.slow
def test_figures_are_drawn_silently_even_if_a_notebook_names_its_backend(tmp_path):
    program = (
        "from lib import cli\ndef main():\n    from matplotlib import pyplot\n"
        f"    pyplot.figure().savefig({str(tmp_path / 'curve.png')!r})\ncli.run(main)"
    )
    done = start(program, env={"MPLBACKEND": "module://backend_of_a_notebook", "MPLCONFIGDIR": str(tmp_path)})
    assert done.returncode == 0, done.stderr
    assert "fontManager" not in done.stdout  # Matplotlib logs this when it is first used.
    assert (tmp_path / "curve.png").exists()


@pytest.mark.slow
def test_python_warnings_look_like_logged_ones_and_name_their_file():
    program = (
        "import logging, warnings\nfrom lib import cli\nfrom lib.files.reading import named_errors\n"
        "def read(path):\n    with named_errors(path, 'image'):\n        warnings.warn('odd')\n"
        "files = 'LICENSE', 'README.md', 'LICENSE'\n"
        "cli.run(lambda: (logging.warning('first'), warnings.warn('second'), *map(read, files)))"
    )
    done = start(program)
    assert done.stdout == "warning: first\n"
    assert done.stderr == "warning: second\nwarning: LICENSE: odd\nwarning: README.md: odd\n"


@pytest.mark.slow
@pytest.mark.posix_signals
def test_ctrl_c_while_a_script_ends_prints_nothing():
    program = (
        "import atexit, time\nfrom lib import cli\n"
        "atexit.register(lambda: (print('ending', flush=True), time.sleep(0.5)))\ncli.run(lambda: None)"
    )
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "cwd": cli.REPO_ROOT}
    with subprocess.Popen([sys.executable, "-c", program], **pipes) as process:
        assert process.stdout.readline() == b"ending\n"
        process.send_signal(signal.SIGINT)
        assert (process.stderr.read(), process.wait()) == (b"", 0)


@pytest.mark.integration
def test_the_command_ends_silently_after_loading_the_compiler_of_pytorch():
    """The accurate models import it. Its extension reports any objects that are not freed at the end."""
    program = """
import segment, torch._dynamo
segment.main = lambda: print("done")
segment.command()
"""
    process = start(program)
    assert (process.stdout, process.stderr) == ("done\n", "")


@pytest.mark.slow
@pytest.mark.parametrize("script", ["segment.py", "train_base_model.py"])
@pytest.mark.parametrize("ending", ["", "atexit.register(ranks._exit_at_once)"], ids=["alone", "torchrun"])
def test_a_file_that_an_edited_script_leaves_open_is_complete(script, ending, tmp_path):
    table, guard = tmp_path / "table.csv", 'if __name__ == "__main__":'
    edit = f"""
import atexit
from lib.runtime import ranks
table = open({str(table)!r}, "w")
main = lambda: table.write("row")
{ending}
"""
    start((cli.REPO_ROOT / script).read_text().replace(guard, edit + guard), check=True)
    assert table.read_text() == "row"


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
@pytest.mark.slow
def test_full_output_ends_a_script_quietly():
    program = "import logging\nfrom lib import cli\ncli.run(lambda: logging.info('step 1'))"
    with Path("/dev/full").open("w") as output:
        done = start(program, output)
    assert (done.returncode, done.stderr) == (1, "")


def test_hints_for_a_first_run(tmp_path, capsys):
    photo, heic = tmp_path / "photo.jpg", tmp_path / "photo.heic"
    photo.touch()
    heic.write_bytes(b"\0\0\0\x18ftypheic")
    for argv, hint in (
        ([photo, "out.png"], "no image file out.png; to write it, give --out out.png"),
        ([heic], "photo.heic is a HEIC image, which is not supported; save it as JPEG"),
        ([photo, "--n_segments=9"], "did you mean --nspix?"),
        ([photo, "--weights=x.pth"], "did you mean --base_model_weights?"),
    ):
        assert hint in fails_with(inference_base_model.main, [str(each) for each in argv], capsys)
    text = inference_base_model.build_parser().format_help()
    assert text.index("image.jpg --nspix") < text.index("--nspix NSPIX") < text.index("--value_range LOW")
