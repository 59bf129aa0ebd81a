"""Files of any depth, colour space and format give the pictures that plain PNG files give."""

import os
import struct
import zlib

import imagecodecs
import numpy as np
import pytest
import tifffile
from PIL import Image, ImageCms, PngImagePlugin

from lightning_decgan.data import ImageFolderDataModule
from lightning_decgan.data.folder import decoding
from tests.pictures import noise, read, write

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


def png(path, values):
    path.write_bytes(imagecodecs.png_encode(values))


def tiff(**options):
    return lambda path, values: tifffile.imwrite(path, values, **options)


def planar(path, values):
    tifffile.imwrite(path, values.transpose(2, 0, 1), photometric="rgb", planarconfig="separate")


def negative(path, values):
    tifffile.imwrite(path, 4095 - values, photometric="miniswhite")


def turned(path, values):
    tifffile.imwrite(path, np.rot90(values), extratags=[(274, "H", 1, 6)])


def pgm(path, values):
    Image.fromarray(values).save(path, "PPM")


def with_infrared(path, values):
    tifffile.imwrite(path, np.dstack([values, values[:, :, 0]]), photometric="rgb", extrasamples=["unspecified"])


@pytest.mark.parametrize(
    ("save", "channels", "dtype", "black", "white"),
    [
        (png, 1, "u2", 0, 255), (png, 1, "u2", 0, 1023), (png, 3, "u2", 0, 4095), (png, 3, "u2", 0, 65535),
        (pgm, 1, "u2", 0, 4095), (tiff(), 1, "u4", 0, 4095), (tiff(byteorder=">"), 1, "i2", -1024, 3071),
        (tiff(), 1, "i1", -128, 127), (tiff(), 1, "f4", 0, 1), (tiff(), 1, "f8", 270, 310),
        (tiff(photometric="rgb"), 3, "f2", -1, 1),
        (tiff(compression="lzw", predictor=True), 3, "u2", 0, 16383), (tiff(bigtiff=True), 1, "u2", 30000, 31000),
        (tiff(photometric="minisblack", planarconfig="contig"), 3, "u2", 0, 4095), (with_infrared, 3, "u2", 0, 4095),
        (planar, 3, "u2", 0, 65535), (negative, 1, "u2", 0, 4095), (turned, 1, "u2", 0, 4095),
    ],
)  # fmt: skip
def test_deep_files_give_the_picture_and_their_range_is_told(tmp_path, save, channels, dtype, black, white):
    clean = noise(0, channels, size=(12, 8))
    values = black + clean / 255 * (white - black)
    save(tmp_path / "image", (values if dtype[0] == "f" else values.round()).astype(dtype))
    _, pixels, said = read(tmp_path, channels=channels)
    assert np.array_equal(pixels[0], np.atleast_3d(clean)[:, 2:10])
    assert f"'data.value_range=[{black},{white}]'" in said


@pytest.mark.parametrize("save", [planar, turned, tiff(photometric="minisblack", planarconfig="contig")])
def test_tiffs_of_8_bits_in_any_order(tmp_path, save):
    clean = noise(0, 1 if save is turned else 3, size=(12, 8))
    save(tmp_path / "image.tif", clean)
    assert np.array_equal(read(tmp_path, channels=clean.ndim * 2 - 3)[1][0], np.atleast_3d(clean)[:, 2:10])


def test_one_range_holds_for_the_folder_and_can_be_set(tmp_path):
    png(tmp_path / "bright.png", noise(0, 1).astype("u2") * 16)
    png(tmp_path / "dark.png", noise(0, 1).astype("u2") * 4)
    Image.fromarray(noise(0, 1)).save(tmp_path / "plain.png")
    assert read(tmp_path)[1].max((1, 2, 3)).tolist() == [254, 64, 255]
    data, pixels, _ = read(tmp_path, value_range=(0, 1020))
    assert np.array_equal(pixels[1], pixels[2])
    assert data.same_for_all == ["data.value_range=[0,1020]"]
    said = read(tmp_path, value_range=(0, 65535))[2]
    assert "hardly anything can be seen in 1 image: dark.png; see data.value_range" in said


def test_a_hot_pixel_and_missing_values_do_not_darken_the_others(tmp_path):
    clean = noise(0, 1, size=(64, 64))
    values = (clean / 255 * 4095).astype("f4")
    values[5, 5], values[6, 6], clean[5, 5], clean[6, 6] = 65535, np.nan, 255, 0
    tifffile.imwrite(tmp_path / "a.tif", values)
    tifffile.imwrite(tmp_path / "b.tif", values * np.nan)
    _, pixels, said = read(tmp_path, 64, channels=1)
    assert np.array_equal(pixels[:, :, :, 0], [clean])
    assert "left out 1 file, no pixel is a finite number: b.tif" in said


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"value_range": 4095}, r"value_range must be a lower and a higher number, such as \[0,4095\], found 4095"),
        ({"value_range": [1, 1]}, "value_range must be a lower and a higher number"),
        ({"background": "blck"}, "background must be an opaque colour, such as black, .*found 'blck'"),
        ({"background": 0}, "background must be an opaque colour"),
    ],
)
def test_options_are_checked(tmp_path, options, text):
    with pytest.raises(ValueError, match=text):
        ImageFolderDataModule(write(tmp_path, "a.png"), **options)


def test_a_range_without_effect_is_told(tmp_path):
    assert "data.value_range has no effect" in read(write(tmp_path, "a.png"), value_range=(0, 9))[2]


def test_stacks_and_spectra_are_not_misread_silently(tmp_path):
    tifffile.imwrite(tmp_path / "stack.tif", np.stack([noise(0, 1), noise(1, 1)]), photometric="minisblack")
    tifffile.imwrite(tmp_path / "bands.tif", noise(0, 13).astype("u2"), photometric="minisblack", planarconfig="contig")
    _, pixels, said = read(tmp_path, channels=1)
    assert np.array_equal(pixels[:, :, :, 0], [noise(0, 1)])
    assert "only the first page or frame is read of 1 file: stack.tif" in said
    assert "left out 1 file, neither grey nor RGB: bands.tif (13 channels of uint16)" in said


def red_and_blue_exchanged():
    """A profile in which the first number of a pixel is blue and the last one red."""
    profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    return profile.replace(b"rXYZ", b"....").replace(b"bXYZ", b"rXYZ").replace(b"....", b"bXYZ")


def test_colours_are_those_that_the_profile_says(tmp_path):
    clean = noise(0)
    Image.fromarray(clean[:, :, ::-1]).save(tmp_path / "a.png", icc_profile=red_and_blue_exchanged())
    tifffile.imwrite(tmp_path / "b.tif", clean[:, :, ::-1].astype("u2") * 257, iccprofile=red_and_blue_exchanged())
    Image.fromarray(clean).save(tmp_path / "c.png", icc_profile=b"damaged")
    Image.fromarray(clean).convert("CMYK").save(tmp_path / "d.tif")
    assert np.abs(read(tmp_path)[1] - clean).max() <= 1


@pytest.mark.parametrize(("ink", "ground"), [(255, 0), (0, 255)])
@pytest.mark.parametrize("scale", [1, 257], ids=["8 bits", "16 bits"])
def test_icons_get_a_background_on_which_they_can_be_seen(tmp_path, ink, ground, scale):
    mask = noise(0, 1) > 128
    png(tmp_path / "icon.png", (np.dstack([np.full((8, 8), ink), mask * 255]) * scale).astype(f"u{1 + (scale > 1)}"))
    _, pixels, said = read(tmp_path, channels=1)
    assert np.array_equal(pixels[0, :, :, 0], np.where(mask, ink, ground))
    assert f"transparent pixels become {'white' if ground else 'black'}" in said
    said = read(tmp_path, background="white" if ink else "black")[2]
    assert "hardly anything can be seen in 1 image: icon.png" in said
    assert "see data.background" in said


def test_premultiplied_alpha_is_not_multiplied_again(tmp_path):
    values = np.dstack([noise(0, 1) / 510, np.full((8, 8), 0.5)]).astype("f4")
    tifffile.imwrite(tmp_path / "a.tif", values, photometric="minisblack", extrasamples=["assocalpha"])
    pixels = read(tmp_path, channels=1, background="black", value_range=(0, 1))[1]
    assert np.abs(pixels[0, :, :, 0] - noise(0, 1) / 2).max() <= 1


def test_formats_are_told_by_content(tmp_path):
    exact = ["PNG", "BMP", "TIFF", "PPM", "TGA", "PCX", "QOI", "SGI", "JPEG2000", "DDS"]
    for number, kind in enumerate(exact):
        Image.fromarray(noise(0)).save(tmp_path / f"{number}{['', '.txt', '.jpg'][number % 3]}", kind)
    for kind in ("JPEG", "WEBP", "AVIF", "GIF", "HEIF"):
        decoding._formats()  # as a reader does, it makes HEIF known
        Image.new("RGB", (64, 64), (200, 100, 50)).save(tmp_path / f"lossy {kind}.png", kind)
    pixels = read(tmp_path)[1]
    assert np.array_equal(pixels[: len(exact)], [noise(0)] * len(exact))
    assert len(pixels) == len(exact) + 5
    assert np.abs(pixels[len(exact) :] - (200, 100, 50)).max() <= 3


def test_every_file_that_is_left_out_is_counted_with_its_reason(tmp_path, monkeypatch):
    whole = (write(tmp_path, "good.png") / "good.png").read_bytes()
    files = {
        "cut.png": whole[:100], "empty.jpg": b"", "page.jpg": b"<html>", "notes.txt": b"notes", ".DS_Store": b"",
        "IMG_1.HEIC": b"\0\0\0\x18ftypheic" + bytes(20), "figure.png": b"%!PS-Adobe-3.0 EPSF-3.0\n",
        ".IMG_2.jpg.icloud": b"", **{f"{number}.xml": b"<a/>" for number in range(3)},
    }  # fmt: skip
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    (tmp_path / "link.png").symlink_to("nowhere")
    os.mkfifo(tmp_path / "pipe")
    decoding._formats()
    monkeypatch.setattr(Image, "ID", [name for name in Image.ID if name != "HEIF"])
    for _ in ("read", "from the cache"):
        with pytest.warns(UserWarning, match="left out 1 file, damaged"):
            said = read(tmp_path)[2].replace(" (0 bytes not processed)", "")  # some versions of Pillow add that
        assert sorted(line.removeprefix("left out ") for line in said.splitlines()[1:]) == [
            "1 file, HEIC needs pip install 'lightning-decgan[heic]': IMG_1.HEIC",
            "1 file, PostScript is a program, and is not run: figure.png",
            "1 file, cannot be opened: link.png (No such file or directory)",
            "1 file, damaged: cut.png (image file is truncated)",
            "1 file, empty: empty.jpg",
            "1 file, hidden or of the system: .DS_Store",
            "1 file, no image in spite of the name: page.jpg",
            "1 file, no ordinary file: pipe",
            "1 file, yet to be downloaded from the cloud: .IMG_2.jpg.icloud",
            "4 files, no image: 0.xml, 1.xml, 2.xml, ...",
        ]


@pytest.mark.parametrize("progressive", [False, True])
def test_a_jpeg_without_its_end_marker_is_read_and_one_without_its_last_rows_is_not(tmp_path, progressive):
    Image.fromarray(noise(0, size=(64, 64))).save(tmp_path / "a.jpg", quality=98, progressive=progressive)
    whole = (tmp_path / "a.jpg").read_bytes()
    (tmp_path / "b.jpg").write_bytes(whole[:-2])
    (tmp_path / "c.jpg").write_bytes(whole[:-300])
    _, pixels, said = read(tmp_path, 64)
    assert np.array_equal(pixels, [pixels[0]] * 2)
    assert "left out 1 file, damaged: c.jpg" in said


def test_long_metadata_and_a_phones_largest_photographs_are_read_and_pillows_limits_stay(tmp_path, monkeypatch):
    notes = PngImagePlugin.PngInfo()
    notes.add_itxt("XML:com.adobe.xmp", "history " * 300_000, zip=True)
    Image.fromarray(noise(0)).save(tmp_path / "a.png", pnginfo=notes)
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 10)  # to this picture what its default is to 200 megapixels
    assert np.array_equal(read(tmp_path)[1], [noise(0)])
    assert (Image.MAX_IMAGE_PIXELS, PngImagePlugin.MAX_TEXT_CHUNK) == (10, 2**20)


@pytest.mark.parametrize("save", [png, lambda path, values: png(path, values.astype("u2") * 257)], ids=["8", "16"])
def test_a_large_picture_is_shrunk_strip_by_strip(tmp_path, monkeypatch, save):
    monkeypatch.setattr("lightning_decgan.data.folder.rendering._STRIP_PIXELS", 100)
    monkeypatch.setattr("lightning_decgan.data.folder.rendering.LARGE_PIXELS", 64)
    save(tmp_path / "a.png", noise(0).repeat(3, 0).repeat(3, 1))
    assert np.array_equal(read(tmp_path)[1], [noise(0)])


@pytest.mark.parametrize(("width", "height"), [(20_000, 20_000), (100_000, 100_000), (1, 200_000)])
def test_too_many_pixels_are_refused_by_the_header(tmp_path, width, height):
    content = bytearray((write(tmp_path, "a.png") / "a.png").read_bytes())
    content[16:24] = struct.pack(">II", width, height)
    content[29:33] = struct.pack(">I", zlib.crc32(content[12:29]))
    (tmp_path / "a.png").write_bytes(content)
    tifffile.imwrite(tmp_path / "b.tif", noise(0, 1).astype("f4"), metadata=None)
    with tifffile.TiffFile(tmp_path / "b.tif", mode="r+") as file:
        file.pages.first.tags["ImageWidth"].overwrite(width)
        file.pages.first.tags["ImageLength"].overwrite(height)
    with pytest.raises(ValueError, match=r"found none in .*left out 2 files, more than 268,435,456 pixels.*: a.png"):
        ImageFolderDataModule(tmp_path)
