//! Generated JSON documents. Key and value follow from a number, so each read can be checked
//! without a copy of the data.

use flotilla_types::Rng;
use std::io::Write;

/// Far more than a block of a table holds, so compression gains nothing from their reuse.
const ORDER_COUNT: usize = 1 << 16;
const STATES: [&str; 5] = ["created", "paid", "shipped", "delivered", "returned"];

pub struct Documents {
    key_bytes: usize,
    value_bytes: usize,
    orders: Vec<String>,
}

impl Documents {
    pub fn new(key_bytes: usize, value_bytes: usize) -> Documents {
        let mut rng = Rng::new(1);
        Documents {
            key_bytes,
            value_bytes,
            orders: (0..ORDER_COUNT).map(|_| order(&mut rng)).collect(),
        }
    }

    /// The size of a key and its value.
    pub fn bytes_each(&self) -> u64 {
        (self.key_bytes + self.value_bytes) as u64
    }

    /// Random hexadecimal digits: keys arrive in no order, and share no prefix.
    pub fn key(&self, number: u64) -> Vec<u8> {
        let mut rng = Rng::new(number);
        let mut key = Vec::with_capacity(self.key_bytes);
        while key.len() < self.key_bytes {
            write!(key, "{:016x}", rng.next_u64()).expect("a vector accepts all writes");
        }
        key.truncate(self.key_bytes);
        key
    }

    /// An array of orders, padded with spaces.
    pub fn value(&self, number: u64) -> Vec<u8> {
        let mut rng = Rng::new(number);
        let mut value = format!("[{number}").into_bytes();
        value.reserve(self.value_bytes);
        while let Some(order) = rng.pick(&self.orders)
            && value.len() + order.len() + ",]".len() <= self.value_bytes
        {
            value.push(b',');
            value.extend_from_slice(order.as_bytes());
        }
        value.push(b']');
        value.resize(self.value_bytes, b' ');
        value
    }
}

fn order(rng: &mut Rng) -> String {
    let order = serde_json::json!({
        "id": format!("{:012x}", rng.below(1 << 48)),
        "user": rng.below(1_000_000),
        "state": rng.pick(&STATES),
        "cents": rng.below(100_000),
        "time": 1_700_000_000 + rng.below(100_000_000),
    });
    order.to_string()
}
