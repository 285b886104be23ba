"""Run Python programs in other processes, without importing PyTorch again for each.

On Linux, the processes are forked from a server that has imported other packages, but nothing of this
project. A test of what a program imports, or of its exit handlers, needs `run_in_new_interpreter` instead.
"""

import gc
import multiprocessing
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType

REPO_ROOT = Path(__file__).parent.parent
# Both methods pickle the arguments of a process. Windows cannot fork, and on macOS it is unsafe.
CONTEXT = multiprocessing.get_context("forkserver" if sys.platform == "linux" else "spawn")
CONTEXT.set_forkserver_preload(
    [
        *("torch._dynamo", "torch.utils.tensorboard", "matplotlib.figure", "h5py", "scipy.io", "scipy.stats"),
        *("scipy.ndimage", "scipy.sparse.csgraph"),
    ]
)


def start_python(arguments, folder, search_path=None, outputs=()):
    """Start `python ARGUMENTS` in a folder, and return the process.

    `search_path` acts as PYTHONPATH, and `outputs` names two files for the standard output and error.
    """
    arguments = [str(each) for each in arguments]
    process = CONTEXT.Process(target=_run, args=(arguments, folder, search_path, outputs, dict(os.environ)))
    process.start()
    return process


def run_python(arguments, folder, search_path=None):
    """Run `python ARGUMENTS` in a folder, check that it succeeds, and return the lines that it prints."""
    with TemporaryDirectory() as temporary:
        stdout, stderr = Path(temporary, "stdout.txt"), Path(temporary, "stderr.txt")
        process = start_python(arguments, folder, search_path, (stdout, stderr))
        process.join()
        assert process.exitcode == 0, stderr.read_text()
        return stdout.read_text().splitlines()


def run_in_new_interpreter(arguments, folder, search_path=""):
    """Do the same as `run_python` in an interpreter that has imported nothing yet, which takes longer."""
    environment = {**os.environ, "PYTHONPATH": str(search_path)}
    command = [sys.executable, *arguments]
    run = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
    return run.stdout.splitlines()


def _run(arguments, folder, search_path, outputs, environment):
    """Prepare this process as the interpreter would, and run a command (-c), a module (-m) or a script."""
    gc.freeze()  # A garbage collection would copy the memory of all preloaded packages.
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    multiprocessing.set_start_method(None, force=True)
    for path, stream in zip(outputs, (sys.stdout, sys.stderr), strict=False):
        with open(path, "w") as file:
            os.dup2(file.fileno(), stream.fileno())
    first, *rest = arguments
    own_folders = [Path.cwd() if first in ("-c", "-m") else Path(first).resolve().parent, search_path]
    installed = [each for each in sys.path if each not in ("", str(REPO_ROOT), str(REPO_ROOT / "tests"))]
    sys.path[:] = [*(os.path.abspath(each) for each in own_folders if each), *installed]
    if first == "-c":
        sys.argv = [first, *rest[1:]]
        sys.modules["__main__"] = ModuleType("__main__")
        exec(rest[0], vars(sys.modules["__main__"]))
    elif first == "-m":
        sys.argv = rest
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        runpy.run_path(first, run_name="__main__")


def copy_code(folder):
    """Copy the code of the project to a folder, in which a test may edit and run it."""
    shutil.copytree(REPO_ROOT / "lib", folder / "lib")
    (folder / "trained_models").symlink_to(REPO_ROOT / "trained_models")
    for script in REPO_ROOT.glob("*.py"):
        shutil.copy(script, folder)


def edit_as_in_the_manual(heading, folder):
    """Apply the diff of a section of docs/modifying.md to a copy of the code, and return its commands."""
    copy_code(folder)
    section = (
        (REPO_ROOT / "docs/modifying.md").read_text("utf-8").split(f"## {heading}\n")[1].split("\n##")[0]
    )
    diff, commands = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
    for name, hunk in re.findall(r"^--- ([\w/.]+).*\n((?:[+ ].*\n)+)", diff, re.MULTILINE):
        (context,) = re.findall(r"^ (.*)", hunk, re.MULTILINE)  # The added lines surround this one.
        code = (folder / name).read_text("utf-8")
        assert code.count(context) == 1, context
        edited = "\n".join(line[1:] for line in hunk.splitlines())
        (folder / name).write_text(code.replace(context, edited), "utf-8")
    return [shlex.split(command)[1:] for command in commands.splitlines()]
