//! The reply to `INFO`.

pub(super) struct Info(pub(super) String);

impl Info {
    pub(super) fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.lines().filter_map(|line| line.split_once(':'))
    }

    pub(super) fn field(&self, name: &str) -> Option<&str> {
        self.fields().find(|(other, _)| *other == name).map(|(_, value)| value)
    }

    pub(super) fn is_sentinel(&self) -> bool {
        self.field("redis_mode").or(self.field("server_mode")) == Some("sentinel")
    }

    pub(super) fn is_replica(&self) -> bool {
        matches!(self.field("role"), Some("slave" | "replica"))
    }

    /// Redis and Valkey have different names for the number of such hashes.
    pub(super) fn has_expiring_fields(&self) -> bool {
        self.fields().any(|(_, list)| {
            number_in(list, "subexpiry").or(number_in(list, "keys_with_volatile_items")) > Some(0)
        })
    }
}

/// Reads from a list such as `keys=2,expires=0`.
pub(super) fn number_in(list: &str, name: &str) -> Option<u64> {
    list.split(',').find_map(|entry| entry.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_of_hash_fields_are_noticed() {
        let is_noticed = |text: &str| Info(text.to_owned()).has_expiring_fields();
        assert!(is_noticed("db0:keys=2,expires=0,subexpiry=10\r\n"));
        assert!(is_noticed("db0:keys=2,keys_with_volatile_items=1\r\n"));
        assert!(!is_noticed("db0:keys=2,expires=1,subexpiry=0\r\ndb1:keys=1\r\n"));
    }
}
