//! Requests and results of scans.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{BufMut, Bytes, BytesMut};
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{GroupId, Key, KeyRange, NodeId, Slots, Tag, Timestamp, Version};

/// Bytes that an item takes besides its key and value.
pub const ITEM_BYTES: usize = 32;

/// Optional fields after an encoded item's version.
const ITEM_HAS_VALUE: u8 = 1;
const ITEM_EXPIRES: u8 = 2;

/// How a page's limits apply to the nodes that read a part of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum PageFill {
    /// Each node may return a whole page, so that only the limits or the end of the range end the
    /// page.
    Whole,
    /// Each node returns its share, so that little is read in vain. The page ends where the first
    /// share ends.
    Shares,
    /// Like `Whole`, but only with keys of these slots.
    Slots(Slots),
    /// Like `Whole`, but shards that cannot repair themselves leave out damaged keys instead of
    /// failing.
    Readable,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ScanRequest {
    pub range: KeyRange,
    /// Whether the last key comes first.
    pub reverse: bool,
    /// Whether values are omitted.
    pub keys_only: bool,
    /// The most items, at least 1.
    pub items_max: u32,
    /// The most bytes. A page has at least one item even if it is larger.
    pub bytes_max: u32,
    pub fill: PageFill,
}

/// A key in the result of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanItem {
    pub key: Key,
    pub version: Version,
    pub tag: Tag,
    /// `None` if values are omitted.
    pub value: Option<Bytes>,
    pub expires_at: Option<Timestamp>,
}

/// The part of a range that some shards have, in the order of the scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanChunk {
    pub items: Vec<ScanItem>,
    /// Whether the shards have more of the range after the last item. Then there is at least one
    /// item.
    pub more: bool,
}

/// The result of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// In the order of the scan.
    pub items: Vec<ScanItem>,
    /// The rest of the range; `None`: this is the last page.
    pub rest: Option<KeyRange>,
}

/// The result of one node for its shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPart {
    /// The items of the shards that it leads.
    pub chunk: ScanChunk,
    /// Shards that another node leads, with that node if it is known.
    pub refused: Vec<(GroupId, Option<NodeId>)>,
}

impl ScanItem {
    /// Memory that counts towards the limits.
    pub fn bytes(&self) -> usize {
        ITEM_BYTES + self.key.as_bytes().len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl ScanRequest {
    /// The rest of the range after an item.
    pub fn rest_after(&self, last: &Key) -> KeyRange {
        if self.reverse {
            self.range.before(last.as_bytes())
        } else {
            self.range.behind(last.as_bytes())
        }
    }
}

impl ScanPart {
    pub fn encode(&self, out: &mut BytesMut) {
        encode_items(&self.chunk.items, out);
        out.write_value(&(self.chunk.more, &self.refused));
    }

    pub fn decode(reader: &mut Reader) -> Result<ScanPart, DecodeError> {
        let chunk = ScanChunk { items: decode_items(reader)?, more: reader.bool("more")? };
        if chunk.more && chunk.items.is_empty() {
            return Err(DecodeError::Invalid("items of an unfinished chunk", 0));
        }
        Ok(ScanPart { chunk, refused: reader.value("refused groups")? })
    }
}

impl ScanPage {
    pub fn encode(&self, out: &mut BytesMut) {
        encode_items(&self.items, out);
        out.write_value(&self.rest);
    }

    pub fn decode(reader: &mut Reader) -> Result<ScanPage, DecodeError> {
        Ok(ScanPage { items: decode_items(reader)?, rest: reader.value("rest")? })
    }
}

fn encode_items(items: &[ScanItem], out: &mut BytesMut) {
    out.put_u32_le(items.len() as u32);
    for ScanItem { key, version, tag, value, expires_at } in items {
        out.write_key(key);
        out.write_tagged_version(*version, *tag);
        let value_flag = if value.is_some() { ITEM_HAS_VALUE } else { 0 };
        let expiry_flag = if expires_at.is_some() { ITEM_EXPIRES } else { 0 };
        out.put_u8(value_flag | expiry_flag);
        if let Some(value) = value {
            out.write_bytes(value);
        }
        if let Some(deadline) = expires_at {
            out.put_u64_le(deadline.0);
        }
    }
}

fn decode_items(reader: &mut Reader) -> Result<Vec<ScanItem>, DecodeError> {
    let count = reader.count(14, "items")?;
    (0..count).map(|_| decode_item(reader)).collect()
}

fn decode_item(reader: &mut Reader) -> Result<ScanItem, DecodeError> {
    let key = reader.key()?;
    let (version, tag) = reader.tagged_version()?;
    let fields = reader.u8("item fields")?;
    if fields & !(ITEM_HAS_VALUE | ITEM_EXPIRES) != 0 {
        return Err(DecodeError::Invalid("item fields", u64::from(fields)));
    }
    let value = if fields & ITEM_HAS_VALUE != 0 { Some(reader.bytes("value")?) } else { None };
    let expires_at =
        if fields & ITEM_EXPIRES != 0 { Some(Timestamp(reader.u64("deadline")?)) } else { None };
    Ok(ScanItem { key, version, tag, value, expires_at })
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Space;

    #[test]
    fn scan_encodings_round_trip() {
        let range = KeyRange {
            space: Space::DEFAULT,
            start: Bytes::from_static(b"a\xff"),
            end: Some(Bytes::new()),
        };
        let fill = PageFill::Shares;
        let request = ScanRequest {
            range: range.clone(),
            reverse: true,
            keys_only: false,
            items_max: 7,
            bytes_max: 9,
            fill,
        };
        let key = Key::new(&b"k"[..]).expect("a key");
        let items = vec![
            ScanItem {
                key: key.clone(),
                version: Version(3),
                tag: Tag::STRING,
                value: Some(Bytes::new()),
                expires_at: None,
            },
            ScanItem {
                key: key.clone(),
                version: Version(5),
                tag: Tag::STRING,
                value: Some(Bytes::new()),
                expires_at: Some(Timestamp(9)),
            },
            ScanItem {
                key,
                version: Version(4),
                tag: Tag::STRING,
                value: None,
                expires_at: Some(Timestamp(7)),
            },
        ];
        let chunk = ScanChunk { items: items.clone(), more: true };
        let part =
            ScanPart { chunk, refused: vec![(GroupId(1), None), (GroupId(2), Some(NodeId(5)))] };
        let page = ScanPage { items, rest: Some(range) };

        let mut out = BytesMut::new();
        out.write_value(&request);
        part.encode(&mut out);
        page.encode(&mut out);
        let whole = out.freeze();
        let mut reader = Reader::new(whole.clone());
        assert_eq!(reader.value::<ScanRequest>("scan"), Ok(request));
        assert_eq!(ScanPart::decode(&mut reader), Ok(part));
        assert_eq!(ScanPage::decode(&mut reader), Ok(page));
        assert_eq!(reader.remaining(), 0);
        for length in 0..whole.len() {
            let mut reader = Reader::new(whole.slice(..length));
            let all = reader.value::<ScanRequest>("scan").is_ok()
                && ScanPart::decode(&mut reader).is_ok()
                && ScanPage::decode(&mut reader).is_ok();
            assert!(!all, "cut to {length} bytes");
        }
    }
}
