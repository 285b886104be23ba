"""The web demo that `demo_app.py` serves.

Only `layout`, `listeners`, `server` and the two pages use Gradio.
Functions import NumPy and other large packages themselves, so that `demo_app.py --help` answers at once.
"""
