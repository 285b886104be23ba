"""Measure how long the web demo takes to answer a click, a stroke or a change of the frame in a video.

Each time runs from the input in Chromium, or the end of a stroke, until the next visualization has loaded.
The superpixels of a frame are timed from the moment when the frame appears. The CPU time is that of the
server. The benchmark needs Chromium and Playwright: pip install playwright
"""

import argparse
import shutil
import socket
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil
from playwright.sync_api import expect, sync_playwright

from lib import cli

EXAMPLES = ("%(prog)s clip.mp4",)
N_FRAMES = 3  # in which objects are clicked, before and after the propagation
# Positions as fractions of the frame, and their mouse buttons.
CLICKS = (0.5, 0.5, "left"), (0.4, 0.6, "left"), (0.6, 0.4, "right"), (0.55, 0.65, "left")
STROKES = (0.3, 0.3, "left"), (0.4, 0.5, "right")  # Each runs to the right, across a third of the frame.

_TIMEOUT = 600_000  # milliseconds
_WARM_UP = 10_000  # milliseconds in which the server loads the model and segments the first frame
_HAS_CHANGED = """(before) => {
    const image = document.querySelector(".result img");
    return image && image.src !== before && image.complete;
}"""


def measure_page(page: Any, server: psutil.Process) -> dict[str, list[tuple[float, float]]]:
    """Annotate the video of a page; return the seconds and the CPU seconds of each kind of answer."""
    times = defaultdict(list)
    picture = page.locator(".result img")

    def measure(name: str, act: Callable[[], None]) -> None:
        before = picture.evaluate("(image) => image.src")
        start, cpu_start = time.perf_counter(), sum(server.cpu_times()[:2])
        act()
        page.wait_for_function(_HAS_CHANGED, arg=before)
        times[name].append((time.perf_counter() - start, sum(server.cpu_times()[:2]) - cpu_start))

    def annotate(stage: str) -> None:
        for _ in range(N_FRAMES):
            measure(f"change of the frame {stage}", partial(page.keyboard.press, "ArrowRight"))
            measure(f"superpixels of a frame {stage}", lambda: None)
            box = picture.bounding_box()
            for idx, (x, y, button) in enumerate(CLICKS):
                position = box["x"] + x * box["width"], box["y"] + y * box["height"]
                name = "later click" if idx else "first click in a frame"
                measure(f"{name} {stage}", partial(page.mouse.click, *position, button=button))
            for x, y, button in STROKES:
                left, top = box["x"] + x * box["width"], box["y"] + y * box["height"]
                page.mouse.move(left, top)
                page.mouse.down(button=button)
                page.mouse.move(left + box["width"] / 3, top, steps=20)
                measure(f"stroke {stage}", partial(page.mouse.up, button=button))

    expect(page.get_by_label("Result")).to_have_value("Click an object.", timeout=_TIMEOUT)
    page.wait_for_timeout(_WARM_UP)
    annotate("before propagation")
    page.get_by_role("button", name="Propagate").click()
    expect(page.get_by_role("button", name="Download")).to_be_enabled(timeout=_TIMEOUT)
    annotate("after propagation")
    return times


def build_parser() -> argparse.ArgumentParser:
    parser = cli.Parser(__doc__, usage="VIDEO", examples=EXAMPLES, prog="python -m benchmarks.benchmark_demo")
    text = f"open this video file, which needs more than {2 * N_FRAMES} frames"
    parser.add_argument("video", type=Path, metavar="VIDEO", help=text)
    return parser


def main(argv: Sequence[str] | None = None) -> None:
    args = build_parser().parse_args(argv)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    command = [sys.executable, str(cli.REPO_ROOT / "demo_app.py"), f"--video={args.video}", f"--port={port}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server, sync_playwright() as driver:
        try:
            if server.stdout is None or not server.stdout.readline():  # The first line is the address.
                raise SystemExit(server.wait())
            chromium = shutil.which("chromium") or shutil.which("chromium-headless-shell")
            browser = driver.chromium.launch(executable_path=chromium)
            page = browser.new_page(viewport={"width": 1280, "height": 720})
            page.goto(f"http://127.0.0.1:{port}")
            times = measure_page(page, psutil.Process(server.pid))
        finally:
            server.terminate()
    for name, pairs in times.items():
        (median, cpu_median), (longest, _) = np.median(pairs, axis=0), np.max(pairs, axis=0)
        print(f"{name}: median {median:.2f} s, at most {longest:.2f} s, median CPU time {cpu_median:.2f} s")


if __name__ == "__main__":
    main()
