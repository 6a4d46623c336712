//! Unpacks gzip, zstd, bzip2 and xz, also if several compressed files were concatenated.

use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};

/// The default limit of the `zstd` program, and the window of its `--long`.
const ZSTD_WINDOW_BYTES_MAX: u64 = 128 << 20;

/// This many bytes are enough to recognize a format by its magic number.
pub(super) const MAGIC_BYTES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    Gzip,
    Zstd,
    Bzip2,
    Xz,
    Zip,
}

impl Compression {
    pub fn detect(start: &[u8]) -> Option<Compression> {
        Some(match start {
            [0x1f, 0x8b, ..] => Compression::Gzip,
            // `pzstd` starts with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Compression::Zstd,
            [b'B', b'Z', b'h', _, block @ ..]
                if block.starts_with(b"1AY&SY") || block.starts_with(b"\x17rE8P") =>
            {
                Compression::Bzip2
            }
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Compression::Xz,
            [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] => Compression::Zip,
            _ => return None,
        })
    }
}

/// The decompressed bytes, or the same bytes if they are not compressed.
///
/// # Errors
/// If the first bytes cannot be read, or start a ZIP archive, which cannot be read as a stream.
pub fn decompress(bytes: Box<dyn Read>) -> io::Result<Box<dyn Read>> {
    let (start, bytes) = peek(bytes)?;
    let bytes = BufReader::new(bytes);
    let (format, decoder): (_, Box<dyn Read>) = match Compression::detect(&start) {
        None => return Ok(Box::new(bytes)),
        Some(Compression::Gzip) => ("gzip", Box::new(flate2::bufread::MultiGzDecoder::new(bytes))),
        Some(Compression::Bzip2) => ("bzip2", Box::new(bzip2::bufread::MultiBzDecoder::new(bytes))),
        Some(Compression::Xz) => ("xz", Box::new(lzma_rust2::XzReader::new(bytes, true))),
        Some(Compression::Zstd) => ("zstd", Box::new(ZstdFrames::new(bytes))),
        Some(Compression::Zip) => {
            return Err(io::Error::other("it is a ZIP archive: extract the file with `unzip`"));
        }
    };
    Ok(Box::new(Decompressed { format, decoder }))
}

/// The first [`MAGIC_BYTES`], and a reader that still has all bytes.
pub(super) fn peek(mut bytes: Box<dyn Read>) -> io::Result<(Vec<u8>, Box<dyn Read>)> {
    let mut start = Vec::new();
    bytes.by_ref().take(MAGIC_BYTES as u64).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(bytes))))
}

/// Replaces the errors of a decoder, which describe its internals.
struct Decompressed {
    format: &'static str,
    decoder: Box<dyn Read>,
}

impl Read for Decompressed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.decoder.read(buffer).map_err(|error| {
            if error.raw_os_error().is_some() {
                return error;
            }
            let format = self.format;
            io::Error::other(format!("the {format} data is damaged or incomplete: copy it again"))
        })
    }
}

/// The library decodes a single frame, and leaves the comparison of its checksum to the caller.
struct ZstdFrames<R> {
    bytes: R,
    frame: FrameDecoder,
    is_in_frame: bool,
}

impl<R: BufRead> ZstdFrames<R> {
    fn new(bytes: R) -> ZstdFrames<R> {
        let mut frame = FrameDecoder::new();
        frame.set_max_window_size(ZSTD_WINDOW_BYTES_MAX);
        ZstdFrames { bytes, frame, is_in_frame: false }
    }

    fn start_frame(&mut self) -> io::Result<()> {
        match self.frame.reset(&mut self.bytes) {
            Ok(()) => self.is_in_frame = true,
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length,
                ..
            })) => {
                let length = u64::from(length);
                if io::copy(&mut self.bytes.by_ref().take(length), &mut io::sink())? < length {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
            }
            Err(error) => return Err(io::Error::other(error)),
        }
        Ok(())
    }

    fn end_frame(&mut self) -> io::Result<()> {
        self.is_in_frame = false;
        let stored = self.frame.get_checksum_from_data();
        if stored.is_some() && stored != self.frame.get_calculated_checksum() {
            return Err(ErrorKind::InvalidData.into());
        }
        Ok(())
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if !self.is_in_frame {
                if self.bytes.fill_buf()?.is_empty() {
                    return Ok(0);
                }
                self.start_frame()?;
            } else if self.frame.can_collect() > 0 {
                return self.frame.read(buffer);
            } else if self.frame.is_finished() {
                self.end_frame()?;
            } else {
                let one_block = BlockDecodingStrategy::UptoBlocks(1);
                self.frame.decode_blocks(&mut self.bytes, one_block).map_err(io::Error::other)?;
            }
        }
    }
}
