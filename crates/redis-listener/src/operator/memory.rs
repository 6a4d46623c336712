//! The fields of `INFO memory` that describe the process.
//!
//! The allocator does not count the bytes in use, because that would slow every allocation. So
//! `used_memory` has all pages of the process, and the ratio of the resident ones cannot exceed 1.
//! As in Redis, a lower ratio shows swapping.

use crate::RedisServer;
use flotilla_host::process::{peak_resident_bytes, resident_bytes, swapped_bytes};

struct Pages {
    resident_bytes: u64,
    swapped_bytes: u64,
    resident_bytes_peak: u64,
}

/// `maxmemory` limits the data in Redis. Here, each database may have its own limit.
pub(super) fn fields(server: &RedisServer) -> String {
    let pages = Pages {
        resident_bytes: resident_bytes().unwrap_or_default(),
        swapped_bytes: swapped_bytes().unwrap_or_default(),
        resident_bytes_peak: peak_resident_bytes().unwrap_or_default(),
    };
    let scripts = server.service.shared().scripts();
    let lua_bytes = server.node.lua_bytes();
    let fields = [
        pages.fields(),
        size("total_system_memory", server.shared.tools.system_memory_bytes),
        size("used_memory_lua", lua_bytes),
        size("used_memory_vm_total", lua_bytes),
        size("used_memory_scripts", scripts.bytes() as u64),
        size("maxmemory", 0),
        format!("maxmemory_policy:noeviction number_of_cached_scripts:{}", scripts.count()),
        "mem_allocator:mimalloc".to_owned(),
    ];
    fields.join(" ")
}

impl Pages {
    fn fields(&self) -> String {
        let used = self.resident_bytes + self.swapped_bytes;
        let peak = self.resident_bytes_peak.max(used);
        let percent = 100.0 * ratio(used, peak);
        let fragmentation = ratio(self.resident_bytes, used);
        let difference = -(self.swapped_bytes as i64);
        format!(
            "{} {} {} used_memory_peak_perc:{percent:.2}% \
             mem_fragmentation_ratio:{fragmentation:.2} mem_fragmentation_bytes:{difference}",
            size("used_memory", used),
            size("used_memory_rss", self.resident_bytes),
            size("used_memory_peak", peak),
        )
    }
}

/// Without `/proc`, all sizes are 0.
fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 { 1.0 } else { part as f64 / whole as f64 }
}

fn size(name: &str, bytes: u64) -> String {
    format!("{name}:{bytes} {name}_human:{}", human(bytes))
}

fn human(bytes: u64) -> String {
    let power = bytes.max(1).ilog(1024);
    let unit = char::from(b"BKMGTPE"[power as usize]);
    let decimals = if power == 0 { 0 } else { 2 };
    format!("{:.decimals$}{unit}", bytes as f64 / 1024u64.pow(power) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_below_one_shows_swapping() {
        let pages = Pages { resident_bytes: 300, swapped_bytes: 100, resident_bytes_peak: 800 };
        let fields = pages.fields();
        assert!(fields.starts_with("used_memory:400 used_memory_human:400B used_memory_rss:300 "));
        let ratios = "perc:50.00% mem_fragmentation_ratio:0.75 mem_fragmentation_bytes:-100";
        assert!(fields.ends_with(ratios), "{fields}");
    }
}
