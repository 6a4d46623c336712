//! Unpacks gzip, zstd, bzip2 and xz, also if several compressed files were concatenated.

use flotilla_api::text::{BinaryFormat, DETECTION_BYTES};
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};

/// The default limit of the `zstd` program, and the window of its `--long`.
const ZSTD_WINDOW_BYTES_MAX: u64 = 128 << 20;

/// The decompressed bytes, or the same bytes if they are not compressed.
///
/// # Errors
/// If the first bytes cannot be read.
pub fn decompress(mut bytes: Box<dyn Read>) -> io::Result<Box<dyn Read>> {
    let mut start = Vec::new();
    bytes.by_ref().take(DETECTION_BYTES as u64).read_to_end(&mut start)?;
    let format = BinaryFormat::detect(&start);
    let bytes = BufReader::new(Cursor::new(start).chain(bytes));
    let Some(format) = format else { return Ok(Box::new(bytes)) };
    let decoder: Box<dyn Read> = match format {
        BinaryFormat::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(bytes)),
        BinaryFormat::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(bytes)),
        BinaryFormat::Xz => Box::new(lzma_rust2::XzReader::new(bytes, true)),
        BinaryFormat::Zstd => Box::new(ZstdFrames::new(bytes)),
        _ => return Ok(Box::new(bytes)),
    };
    Ok(Box::new(Decompressed { format, decoder }))
}

/// Replaces the errors of a decoder, which describe its internals.
struct Decompressed {
    format: BinaryFormat,
    decoder: Box<dyn Read>,
}

impl Read for Decompressed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.decoder.read(buffer).map_err(|error| {
            if error.raw_os_error().is_some() {
                return error;
            }
            io::Error::other(format!(
                "the {} is damaged or incomplete: copy it again, or {}",
                self.format,
                self.format.next_step()
            ))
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
