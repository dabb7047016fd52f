//! The entry point of the fuzz target.

use std::sync::LazyLock;

use rmcp::model::JsonObject;

use crate::{
    arguments::Arguments,
    cancellation::parse_cancellation,
    handle::Handle,
    identity::{parse_basic, parse_bearer},
    page::Cursor,
    tools::{self, ToolEntry},
};

static TOOLS: LazyLock<Vec<ToolEntry>> = LazyLock::new(|| {
    let allow_delete = true;
    tools::all(allow_delete)
});

/// Gives the input to each parser of text from callers: arguments, cancellations, handles, cursors and credentials.
///
/// # Panics
/// If a parsed value does not survive formatting and parsing again.
pub fn check_parsers(input: &[u8]) {
    let _ = (
        parse_basic(input),
        parse_bearer(input),
        parse_cancellation(input),
    );
    if let Ok(raw_arguments) = serde_json::from_slice::<JsonObject>(input) {
        for tool in TOOLS.iter() {
            let _ = Arguments::convert(&tool.definition.input_schema, raw_arguments.clone());
        }
    }
    let text = String::from_utf8_lossy(input);
    if let Ok(handle) = text.parse::<Handle>() {
        assert_eq!(handle.to_string().parse().ok(), Some(handle));
    }
    if let Ok(cursor) = text.parse::<Cursor>() {
        assert_eq!(cursor.to_string().parse().ok(), Some(cursor));
    }
}
