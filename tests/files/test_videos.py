"""Frames of videos as people have them: files, animations and folders."""

import struct
from fractions import Fraction

import numpy as np
import pytest
import tifffile
from PIL import Image

from helpers import make_quadrants, write_video
from lib.files.images import ImageReader
from lib.files.pairing.sequences import list_in_order
from lib.files.videos import FRAME_SUFFIXES, open_video
from lib.runtime.errors import InputError

GREYS = [6 * idx for idx in range(40)]


@pytest.fixture
def av():
    return pytest.importorskip("av", reason="needs PyAV")


def copy_packets(av, source, path, *, start=0, **options):
    """Copy a video without coding it anew; the frames before `start` stay in the file, but hidden."""
    with av.open(str(source)) as given, av.open(str(path), "w", options=options) as copy:
        stream = given.streams.video[0]
        copied = copy.add_stream_from_template(stream)
        shift = int(start / stream.average_rate / stream.time_base)
        for packet in given.demux(stream):
            if packet.dts is not None:
                packet.pts, packet.dts, packet.stream = packet.pts - shift, packet.dts - shift, copied
                copy.mux(packet)
    return path


def overwrite(path, box, offset, layout, *values):
    """Change numbers in a box of an MP4 file."""
    content = bytearray(path.read_bytes())
    struct.pack_into(layout, content, content.index(box) + len(box) + offset, *values)
    path.write_bytes(content)


def test_trimmed_video_has_the_frames_that_are_shown(av, tmp_path):
    whole = write_video(av, tmp_path / "whole.mp4", GREYS)
    options = {"avoid_negative_ts": "disabled", "movie_timescale": "1000"}
    path = copy_packets(av, whole, tmp_path / "trimmed.mov", start=20, **options)
    overwrite(path, b"elst", 8, ">I", int(13 / 24 * 1000))  # ends early
    video = open_video(path)
    greys = [frame.mean() for frame in video.read()]
    np.testing.assert_allclose(greys, GREYS[20:33], atol=2)
    assert (video.name, len(video), video.frame_rate) == ("trimmed", 13, 24)
    np.testing.assert_allclose([frame.mean() for frame in open_video(path, every=5).read()], greys[::5])


@pytest.mark.slow
def test_damaged_and_other_files_are_refused(av, tmp_path):
    whole = write_video(av, tmp_path / "whole.mp4", np.random.default_rng(0).integers(0, 256, 40))
    path = copy_packets(av, whole, tmp_path / "cut.mp4", start=10, movflags="faststart")
    path.write_bytes(path.read_bytes()[: path.stat().st_size * 9 // 10])
    (tmp_path / "list.m3u8").write_text("#EXTM3U\n#EXT-X-TARGETDURATION:10\n#EXTINF:2,\nwhole.mp4\n")
    (tmp_path / "half.gif").write_bytes(b"GIF89a")
    (tmp_path / "empty.mp4").touch()
    for name, message in {
        "cut.mp4": "cut.mp4 is truncated after",
        "list.m3u8": "list.m3u8 is not a video that can be decoded",
        "half.gif": "half.gif is not a readable animation",
        "empty.mp4": "empty.mp4 is empty",
        "whole.mov": r"no video file .*whole.mov; did you mean .*whole.mp4\?",
    }.items():
        with pytest.raises(InputError, match=message):
            open_video(tmp_path / name)
    path = write_video(av, tmp_path / "zeros.mp4", [90])
    overwrite(path, b"mdat", 0, "600x")
    with pytest.raises(InputError, match=r"zeros.mp4 is damaged: 0 of 1 frames can be decoded"):
        list(open_video(path).read())


@pytest.mark.parametrize("name", ["a.ts", "a.mp4", "a.avi", "a.mkv"])
def test_recording_that_starts_between_key_frames(av, tmp_path, name):
    with av.open(str(tmp_path / name), "w") as container:
        stream = container.add_stream("libx264", rate=25, options={"g": "20", "sc_threshold": "0", "bf": "0"})
        stream.codec_context.width, stream.codec_context.height = 64, 48
        frames = [av.VideoFrame.from_ndarray(np.full((48, 64, 3), grey, np.uint8)) for grey in GREYS]
        container.mux([packet for frame in (*frames, None) for packet in stream.encode(frame)][5:])
    greys = [frame.mean() for frame in open_video(tmp_path / name).read()]
    np.testing.assert_allclose(greys, GREYS[20:], atol=3)


@pytest.mark.parametrize(("name", "codec"), [("a.wmv", "wmv2"), ("a.avi", "libx264")])
def test_video_that_starts_late_is_complete(av, tmp_path, name, codec):
    assert len(open_video(write_video(av, tmp_path / name, GREYS, times=range(50, 90), codec=codec))) == 40


@pytest.mark.parametrize(
    ("name", "codec", "options"),
    [
        ("a.avi", "libx264", {}),
        ("a.mkv", "libx264", {}),
        ("a.flv", "libx264", {}),
        ("a.mp4", "libx264", {"movflags": "faststart"}),
        ("a.mp4", "libx264", {"movflags": "frag_keyframe+empty_moov"}),
        ("a.ivf", "libvpx", {}),
        ("a.wmv", "wmv2", {}),
    ],
)
def test_a_truncated_file_is_rejected(av, tmp_path, name, codec, options):
    frames = np.random.default_rng(0).integers(0, 256, (60, 32, 48, 3))
    path = write_video(av, tmp_path / name, frames, shape=(32, 48), codec=codec)
    if options:
        path = copy_packets(av, path, tmp_path / f"copy_{name}", start=0, **options)
    assert len(open_video(path)) == 60
    content = path.read_bytes()
    for fraction in (0.5, 0.96):
        path.write_bytes(content[: int(fraction * len(content))])
        with pytest.raises(InputError, match="is truncated after"):
            open_video(path)


def test_a_live_recording_states_no_length(av, tmp_path):
    path = write_video(av, tmp_path / "live.mkv", GREYS)
    overwrite(path, b"\x18\x53\x80\x67", 0, ">Q", 2**57 - 1)  # The size of the segment is unknown.
    assert len(open_video(path)) == 40


GAPS = [0, 1, 2, 3, 10, 11, 12, 13, 14, 40]


@pytest.mark.parametrize(
    ("name", "times", "rate"),
    [
        ("ntsc.mkv", range(10), Fraction(30000, 1001)),  # stored as whole milliseconds
        ("slow.mp4", range(10), Fraction(1, 60)),
        ("reordered.avi", range(10), 25),
        ("gaps.mkv", GAPS, 25),
        ("gaps.mp4", GAPS, 25),
        ("gaps.ts", GAPS, 25),
    ],
)
def test_frames_keep_their_times(av, tmp_path, name, times, rate):
    video = open_video(write_video(av, tmp_path / name, GREYS[:10], times=times, rate=rate))
    assert len(video) == len(list(video.read())) == 10
    np.testing.assert_allclose(video.times, np.array([*times, times[-1] + 1]) / float(rate), atol=1e-6)
    np.testing.assert_allclose(open_video(tmp_path / name, every=4).times, video.times[[0, 4, 8, 10]])


def test_parts_of_a_recording_follow_each_other(av, tmp_path):
    """Each starts a clock of its own, as in joined files of a camcorder."""
    first = write_video(av, tmp_path / "1.ts", GREYS[:10], rate=25).read_bytes()
    times = range(90_000, 90_010)  # from an hour on
    later = write_video(av, tmp_path / "2.ts", GREYS[:10], times=times, rate=25).read_bytes()
    (tmp_path / "all.ts").write_bytes(first + later + first)
    np.testing.assert_allclose(open_video(tmp_path / "all.ts").times, np.arange(31) / 25)


def test_hidden_frames_of_webm_do_not_count(av, tmp_path):
    """VP8 stores some that only serve others as a reference."""
    write_video(av, tmp_path / "plain.webm", GREYS[:20], codec="libvpx")
    with av.open(tmp_path / "plain.webm") as source, av.open(tmp_path / "a.webm", "w") as copy:
        stream = copy.add_stream_from_template(source.streams.video[0])
        for idx, packet in enumerate(source.demux(video=0)):
            if idx % 5 == 4:
                content = bytearray(packet)
                content[0] &= ~16  # the bit of frames that are shown
                hidden = av.Packet(bytes(content))
                hidden.pts, hidden.dts, hidden.time_base = packet.pts, packet.dts, packet.time_base
                hidden.stream = stream
                copy.mux(hidden)
            if packet.size:
                packet.stream = stream
                copy.mux(packet)
    video = open_video(tmp_path / "a.webm")
    assert len(video) == len(list(video.read())) == 20
    assert video.frame_rate == pytest.approx(24)


def write_fields(av, path, greys):
    """Write frames of 16x32 pixels at 25 a second in H.264, each as two fields with packets of their own."""

    def golomb(*values):
        return "".join(f"{value + 1:0{2 * (value + 1).bit_length() - 1}b}" for value in values)

    def unit(head, bits, pixels=b""):
        bits += "0" * (-len(bits) % 8)
        return bytes([0, 0, 0, 1, head]) + int(bits, 2).to_bytes(len(bits) // 8, "big") + pixels

    size = golomb(0, 0, 0, 4, 1) + "0" + golomb(0, 0)
    content = unit(0x67, f"{77:08b}{0:08b}{30:08b}{size}001001")
    content += unit(0x68, golomb(0, 0) + "00" + golomb(0, 0, 0) + "000" + golomb(0, 0, 0) + "0001")
    for idx, grey in enumerate(greys):
        pixels = bytes([16 + grey * 219 // 255] * 256 + [128] * 128) + b"\x80"
        first, second = golomb(0, 7, 0) + "000010", golomb(0, 7, 0) + "000011"
        content += unit(0x65, f"{first}{golomb(idx % 2)}{0:08b}001{golomb(25)}", pixels)
        content += unit(0x61, f"{second}{1:08b}01{golomb(25)}", pixels)
    (path.parent / "fields.h264").write_bytes(content)
    with av.open(path.parent / "fields.h264") as source, av.open(path, "w") as copy:
        stream = copy.add_stream_from_template(source.streams.video[0])
        for idx, packet in enumerate(packet for packet in source.demux(video=0) if packet.size):
            packet.stream, packet.time_base = stream, Fraction(1, 50)
            packet.pts = packet.dts = idx
            packet.duration = 1
            copy.mux(packet)
    return path


@pytest.mark.parametrize("name", ["a.ts", "a.mp4"])
def test_two_fields_are_one_frame(av, tmp_path, name):
    video = open_video(write_fields(av, tmp_path / name, GREYS))
    np.testing.assert_allclose([frame.mean() for frame in video.read()], GREYS, atol=2)
    np.testing.assert_allclose(video.times, np.arange(len(GREYS) + 1) / 25)


@pytest.mark.parametrize(
    ("matrix", "turn", "aspect"),
    [
        ((0, 1, -1, 0), lambda pixels: np.rot90(pixels, -1), 3 / 4),  # a phone held upright
        ((-1, 0, 0, -1), lambda pixels: np.rot90(pixels, 2), 4 / 3),
        ((-1, 0, 0, 1), np.fliplr, 4 / 3),
        ((0, -1, -1, 0), lambda pixels: np.rot90(pixels, 2).swapaxes(0, 1), 3 / 4),
    ],
)
def test_frames_are_upright(av, tmp_path, matrix, turn, aspect):
    picture = np.zeros((64, 96, 3), np.uint8)
    picture[:32, :48], picture[:32, 48:], picture[32:, :48] = 240, 160, 80
    path = write_video(av, tmp_path / "clip:1.mp4", 3 * [picture], pixel_aspect=Fraction(4, 3))
    a, b, c, d = (value << 16 for value in matrix)
    overwrite(path, b"tkhd", 40, ">9i", a, b, 0, c, d, 0, 0, 0, 1 << 30)
    video = open_video(path)
    frames = list(video.read())
    assert (len(frames), video.pixel_aspect) == (3, pytest.approx(aspect))
    np.testing.assert_allclose(frames[2].astype(int), turn(picture), atol=40)
    assert np.abs(frames[2].astype(int) - turn(picture)).mean() < 3


def test_a_title_in_another_encoding(av, tmp_path):
    path = write_video(av, tmp_path / "a.mp4", GREYS[:2], title="Caf?")
    path.write_bytes(path.read_bytes().replace(b"Caf?", "Café".encode("latin-1")))
    assert len(list(open_video(path).read())) == 2


@pytest.mark.parametrize(("shape", "colorspace"), [((720, 1280), None), ((64, 96), 1), ((64, 96), None)])
def test_colours_of_hd_and_sd_videos(av, tmp_path, shape, colorspace):
    color = (20, 200, 40)
    path = tmp_path / "clip.mp4"
    write_video(av, path, [color], shape=shape, colorspace=colorspace or (1 if shape[0] > 576 else None))
    (frame,) = open_video(path).read()
    np.testing.assert_allclose(frame[5, 5], color, atol=4)


@pytest.mark.parametrize(("matrix", "kr", "kb"), [(1, 0.2126, 0.0722), (6, 0.299, 0.114)])
def test_colours_of_full_range_and_pixels_that_are_not_square(av, tmp_path, matrix, kr, kb):
    """Phones and HDV cameras write them."""
    rgb = np.array([200, 50, 20])
    luma = rgb @ [kr, 1 - kr - kb, kb]
    chroma = 128 + (rgb[[2, 0]] - luma) / (2 - 2 * np.array([kb, kr]))
    with av.open(str(tmp_path / "a.mp4"), "w") as container:
        stream = container.add_stream("libx264", rate=25, options={"crf": "1"})
        codec = stream.codec_context
        codec.width, codec.height, codec.pix_fmt = 96, 64, "yuv420p"
        codec.sample_aspect_ratio = Fraction(4, 3)
        frame = av.VideoFrame(96, 64, "yuv420p")
        for plane, value in zip(frame.planes, (luma, *chroma), strict=True):
            plane.update(bytes([round(value)]) * plane.buffer_size)
        for tagged in (frame, codec):
            tagged.colorspace, tagged.color_range = matrix, 2
        container.mux(stream.encode(frame))
        container.mux(stream.encode())
    video = open_video(tmp_path / "a.mp4")
    np.testing.assert_allclose(next(video.read())[30, 40], rgb, atol=3)
    assert video.pixel_aspect == Fraction(4, 3)


@pytest.mark.parametrize(("name", "options"), [("a.gif", {}), ("a.webp", {"lossless": True}), ("a.png", {})])
def test_animations(tmp_path, name, options):
    frames = [
        np.dstack([np.roll(make_quadrants()[0], 10 * idx, axis=1), np.full((60, 92), 255)])
        for idx in range(4)
    ]
    if name != "a.gif":  # Pillow fills holes of GIFs when it writes them
        frames[2][5:9, 10:20] = 0  # transparent
    first, *others = [Image.fromarray(frame.astype(np.uint8)) for frame in frames]
    path, durations = tmp_path / name, [100, 40, 60, 200]
    first.save(path, save_all=True, append_images=others, duration=durations, disposal=2, **options)
    video = open_video(path)
    assert (video.name, len(video), video.frame_rate) == ("a", 4, pytest.approx(10))
    frames[2][frames[2][..., 3] == 0] = 255
    for frame, expected in zip(video.read(), frames, strict=True):
        tolerance = 60 if name == "a.gif" else 0  # a GIF has 256 colours
        np.testing.assert_allclose(frame.astype(int), expected[..., :3], atol=tolerance)


def test_pages_of_a_tiff_file(tmp_path):
    frames = np.stack([np.roll(make_quadrants()[0], 10 * idx, axis=1) for idx in range(4)])
    tifffile.imwrite(tmp_path / "a.tif", frames)
    np.testing.assert_array_equal(list(open_video(tmp_path / "a.tif").read()), frames)


def test_masks_among_frames_are_no_frames(tmp_path, caplog):
    picture, labels = make_quadrants()
    for idx in (0, 1, 2, 10):
        Image.fromarray(picture).save(tmp_path / f"{idx}.jpg")
        Image.fromarray(labels.astype(np.uint8)).save(tmp_path / f"{idx}.png")
        Image.fromarray(picture).save(tmp_path / f"{idx}_mask.jpg")
    files = list_in_order(tmp_path, FRAME_SUFFIXES)
    assert [file.name for file in files] == ["0.jpg", "1.jpg", "2.jpg", "10.jpg"]
    assert "skipped 8 masks" in caplog.text
    assert len(open_video(tmp_path)) == 4


def test_frames_of_16_bits_have_one_range(tmp_path):
    pixels = np.full((4, 20, 30), 1900, np.uint16)
    pixels[2, 5, 5] = 60000  # alone, this frame would be 16 times as dark
    for idx, frame in enumerate(pixels):
        tifffile.imwrite(tmp_path / f"{idx}.tif", frame)
    assert [np.median(frame) for frame in open_video(tmp_path).read()] == 4 * [118]  # of 12 bits
    reader = ImageReader((0, 2000))
    assert {int(np.median(frame)) for frame in open_video(tmp_path, reader=reader).read()} == {242}


def test_the_moving_part_of_an_avif_file(av, tmp_path):
    """Its first stream is a still picture."""
    first, *others = [Image.fromarray(np.full((48, 64, 3), grey, np.uint8)) for grey in (10, 90, 170, 250)]
    first.save(tmp_path / "a.avif", save_all=True, append_images=others, duration=50)
    video = open_video(tmp_path / "a.avif")
    np.testing.assert_allclose([frame.mean() for frame in video.read()], [10, 90, 170, 250], atol=3)
    assert (len(video), video.frame_rate) == (4, 20)
