"""Run the two networks that composites of versions 1.8 and 1.9 have for their extra channels.

Gates scale the outputs of both networks: the reliability of the descriptors, and for flow also the confidence
of the boundary network. Stored checkpoints depend on them.
"""

from dataclasses import replace

import numpy as np
from torch import Tensor

from lib.checkpoints.composite_1_8.rank_descriptors import NetworkInput, describe_ranks
from lib.pipeline.arrays import to_arrays
from lib.pipeline.encoding.descriptors import Cues
from lib.pipeline.encoding.encoder import Described, Encoder, PixelMaps, fit_given_features
from lib.pipeline.encoding.guidance import Guidance, choose_cell_size, describe_channels, stack_cues
from lib.pipeline.encoding.motion import Motion, describe_flow
from lib.pipeline.plan import Plan
from lib.pipeline.preprocessing.image import Picture, as_batch
from lib.pipeline.preprocessing.resampling import average_blocks, upsample_cells
from lib.runtime.device import network_inference, to_device
from lib.runtime.errors import InputError
from model import ModelInputs

# On parallax and on camouflaged objects, the boundary network of a flow model is not confident. This power of
# its confidence, relative to `full_confidence`, then all but removes what it has learned.
_CONFIDENCE_POWER = 8


class GatedEncoder(Encoder):
    """The encoder of a `GatedCompositeModel`."""

    takes_batches = False

    def _guide(self, picture: Picture, small: Picture, factor: int) -> list[tuple[list[int], Guidance]]:
        return [([0], Guidance(self.model.pipeline, small.shape, self.weight))]  # It depends on the gates.

    @network_inference()
    def __call__(self, image: Described, plan: Plan, given: Tensor | None = None) -> PixelMaps:
        _, picture, small, _ = image
        settings, factor = self.model.pipeline, plan.factor
        with self.stopwatch.stage("conversion"):
            described, motion = self._describe_own(small, factor)
            trust = described.reliability if self.weight > 0 else 0.0
            speed = to_arrays(motion.cues(settings)[0]) if motion is not None and trust > 0 else None
            raw = ModelInputs() if speed is None else self.model.inputs._replace(is_described=False)
            ((_, guidance),) = describe_channels(
                picture, small, factor, settings, raw, self.weight, self.device
            )
        is_guided = trust > 0 or bool(guidance.cues)
        given = None if given is None else fit_given_features(given, image, plan)
        with network_inference(self.device):
            encoding, context = replace(self, weight=1.0)._encode(
                image, plan, skips_features=given is not None
            )
        if plan.with_contours and encoding.contours is not None and trust > 0:
            predicted, trust = self._predict(
                described, speed, small.rgb, encoding.contours[0, 0].cpu().numpy()
            )
            guidance = guidance.with_cues(stack_cues([predicted], self.device))

        features, extra = {"base": encoding.features["base"]}, trust * encoding.features["extra"]
        is_clustered = trust > 0
        if speed is not None and speed.features is not None:  # The speed joins the last learned feature.
            is_clustered = True
            extra[:, -1:] += self._load(upsample_cells(speed.features, speed.factor, small.shape))
        if is_clustered:
            features["extra"] = self.weight * extra
        if (guide := self._load(guidance.features())) is not None:
            features["guide"] = guide
        image, encoding = image._replace(guidance=guidance), encoding._replace(features=features)
        return self._collect(image, plan, encoding, context, given)._replace(is_guided=is_guided)

    def _raw_channels(self, small: Picture, factor: int) -> np.ndarray:
        return self._describe_own(small, factor)[0].channels

    def _describe_own(self, small: Picture, factor: int) -> tuple[NetworkInput, Motion | None]:
        """Describe the channels that the model was trained on. Flow also has a `Motion`."""
        if self.model.inputs.is_flow and small.flow is not None:
            motion = describe_flow(as_batch(small.flow).movedim(1, -1))
            channels = upsample_cells(motion.vectors[0].numpy(), motion.factor, small.shape)
            cells, reliability = motion.descriptors[0].numpy(), float(motion.reliability)
            return NetworkInput(channels, cells, motion.factor, reliability), motion
        assert small.extra is not None
        is_halved = min(factor, self.model.pipeline.downsampling) > 1
        return describe_ranks(small.extra, choose_cell_size(small.shape, is_halved=is_halved)), None

    def _predict(
        self, described: NetworkInput, speed: Cues | None, image_rgb: np.ndarray, rgb_contours: np.ndarray
    ) -> tuple[Cues, float]:
        """Return the maps of the boundary network, and the weight of the second feature network.

        The less confident a flow model is, the more it falls back on the training-free `speed`.
        """
        model, network = self.model, self.model.extra_contours
        inputs = as_batch(contour_network_input(described, image_rgb, rgb_contours))
        with self.stopwatch.stage("contours", on_device=True), network_inference(self.device):
            logits = network(to_device(inputs, self.device).to(next(network.parameters()).dtype))
        outputs = logits[0].sigmoid().movedim(0, -1).float().cpu().numpy()
        if not np.isfinite(outputs).all():
            raise InputError("the boundary network gives NaN; check its weights and the extra channels")
        boundaries = outputs[..., 0]
        if speed is None:
            edges = model.learned_channel_weight * boundaries
            return Cues(None, None, edges, described.factor), described.reliability

        squares = np.square(boundaries)  # narrows the band, which a limit alone would turn into a plateau
        confidence = float(squares.sum() / (boundaries.sum() + 1e-9)) / model.full_confidence
        confidence = min(1, confidence) ** _CONFIDENCE_POWER
        trust = described.reliability * confidence
        edges = trust * model.learned_flow_weight * squares + (1 - confidence) * speed.edges
        foreground = trust * model.foreground_weight * outputs[..., 1:] if outputs.shape[2] > 1 else None
        return Cues(None, foreground, edges, described.factor), trust


def contour_network_input(
    described: NetworkInput, image_rgb: np.ndarray, rgb_contours: np.ndarray
) -> np.ndarray:
    """Stack descriptors, RGB boundary map and RGB for `ExtraContourNetwork`, (h, w, D + 4) float32."""
    contours = average_blocks(rgb_contours[..., None], described.factor)
    colors = average_blocks(image_rgb, described.factor).astype(np.float32)
    return np.concatenate([described.cells, 3 * contours, colors / 128 - 1], axis=2)
