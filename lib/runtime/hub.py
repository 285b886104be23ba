"""Download pretrained networks from the Hugging Face Hub."""

import errno
import logging
from pathlib import Path

from lib.runtime.errors import RunError, describe_cause, need

logger = logging.getLogger(__name__)

_WEIGHTS = "model.safetensors"


def download_weights(repo: str, description: str, revision: str | None = None) -> Path:
    """Return the weights of a repository from the cache of the Hub, after downloading them if necessary.

    The `description` announces the download. Raises a RunError if it fails.
    """
    hub = need("huggingface_hub", f"downloading {repo} needs: pip install huggingface_hub")
    cached = hub.try_to_load_from_cache(repo, _WEIGHTS, revision=revision)
    if isinstance(cached, str):
        return Path(cached)
    cache = hub.constants.HF_HUB_CACHE
    if not hub.constants.HF_HUB_OFFLINE:
        logger.warning("downloading %s from %s/%s to %s", description, hub.constants.ENDPOINT, repo, cache)
    try:
        return Path(hub.hf_hub_download(repo, _WEIGHTS, revision=revision))
    except Exception as error:  # The Hub client and its HTTP library have no common base class.
        from urllib.request import getproxies  # Only a failure needs this slow import.

        command = f"hf download {repo} {_WEIGHTS}" + (f" --revision {revision}" if revision else "")
        advice = (
            f'set HF_ENDPOINT to a mirror, or run "{command}" on a machine with internet access and share '
            f"its cache as {cache}"
        )
        if getattr(error, "filename", None) or getattr(error, "errno", None) == errno.ENOSPC:
            advice = f"set HF_HUB_CACHE to a folder that can be written, instead of {cache}"
        elif getproxies().keys() - {"no"} and not hub.constants.HF_HUB_OFFLINE:
            advice = f"check the proxy settings, {advice}"
        raise RunError(f"cannot download {repo} ({describe_cause(error)}); {advice}") from error
