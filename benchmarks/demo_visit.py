"""Start the web demo with a video, and carry out one task in Chromium, for benchmark_speed.py to measure.

    python -m benchmarks.demo_visit clip.mp4 "moving objects"

This needs Chromium and Playwright: pip install playwright
"""

import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
from playwright.sync_api import Page, expect, sync_playwright

_SCRIPT = Path(__file__).parent.parent / "demo_app.py"
_TIMEOUT = 600_000  # milliseconds
_HAS_CHANGED = """(before) => {
    const image = document.querySelector(".result img");
    return image && image.src !== before && image.complete;
}"""


def click(page: Page, position: float) -> None:
    """Click on the diagonal of the frame, from 0 to 1, and wait for the next picture."""
    picture = page.locator(".result img")
    before, box = picture.evaluate("(image) => image.src"), picture.bounding_box()
    assert box is not None
    picture.click(position={"x": position * box["width"], "y": position * box["height"]})
    page.wait_for_function(_HAS_CHANGED, arg=before)


def click_ten_times(page: Page) -> None:
    for position in np.linspace(0.1, 0.9, 10).tolist():
        click(page, position)


def compute_masks(page: Page, button: str) -> None:
    """Press a button, and wait until the masks can be downloaded."""
    page.get_by_role("button", name=button, exact=True).click()
    expect(page.get_by_role("button", name="Download")).to_be_enabled(timeout=_TIMEOUT)


def propagate(page: Page) -> None:
    click(page, 0.5)
    compute_masks(page, "Propagate")


TASKS: dict[str, Callable[[Page], None]] = {
    "start": lambda _: None,
    "moving objects": lambda page: compute_masks(page, "Find moving objects"),
    "propagation": propagate,
    "ten clicks": click_ten_times,
}


def main(video: str, task: str, *options: str) -> None:
    """Carry out a task. The `options` are passed on to demo_app.py."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    command = [sys.executable, str(_SCRIPT), f"--video={video}", f"--port={port}", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server, sync_playwright() as driver:
        try:
            if server.stdout is None or not server.stdout.readline():  # The first line is the address.
                raise SystemExit(server.wait())
            chromium = shutil.which("chromium") or shutil.which("chromium-headless-shell")
            page = driver.chromium.launch(executable_path=chromium).new_page()
            page.goto(f"http://127.0.0.1:{port}")
            expect(page.get_by_label("Result")).to_have_value("Click an object.", timeout=_TIMEOUT)
            expect(page.locator(".result img")).to_have_js_property("complete", True)
            TASKS[task](page)
        finally:
            server.terminate()


if __name__ == "__main__":
    main(*sys.argv[1:])
