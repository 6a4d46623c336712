//! The commands for keys of any type.

use super::string::delete;
use crate::Shape;
use crate::table::{ALL, ONE, commands};
use flotilla_types::Operation::Head;

commands! {
    "generic" {
        "del", -2, ALL, [WRITE, DELETES], "key...",
            "Deletes keys atomically", Parse(|a| a.each(delete, Shape::Count));
        "unlink", -2, ALL, [WRITE, FAST, DELETES], "key...",
            "The same as DEL", Parse(|a| a.each(delete, Shape::Count));
        "exists", -2, ALL, [READ_ONLY, FAST], "key...",
            "Counts the keys that exist", Parse(|a| a.each(Head, Shape::Count));
        "touch", -2, ALL, [READ_ONLY, FAST], "key...",
            "The same as EXISTS", Parse(|a| a.each(Head, Shape::Count));
        "type", 2, ONE, [READ_ONLY, FAST], "key",
            "Returns the type, or none", Parse(|a| a.each(Head, Shape::Type));
    }
}
