//! Parses config files as etcd's YAML reader does: the first document of a stream, in UTF-8 or UTF-16, with the
//! booleans and numbers of YAML 1.1. The meaning of a plain scalar depends on the flag, so its text is kept.

use std::{collections::HashMap, fmt};

use granit_parser::{Event, Parser, ScalarStyle, options};

/// Maximum number of nodes in a file, including those that aliases repeat. A config file has a few hundred.
const MAX_NODES: usize = 10_000;
/// The parser's anchor ID for a node without an anchor.
const NO_ANCHOR: usize = 0;

/// A YAML node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Node {
    Scalar(Scalar),
    List(Vec<Node>),
    /// A YAML mapping. The last of duplicate keys wins.
    Mapping(Vec<(String, Node)>),
}

/// A YAML scalar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Scalar {
    pub text: String,
    /// Whether it has neither quotes nor a tag, and so may be a number, a boolean or null.
    pub is_unquoted: bool,
}

impl Scalar {
    fn is_null(&self) -> bool {
        self.is_unquoted && matches!(self.text.as_str(), "" | "~" | "null" | "Null" | "NULL")
    }

    /// Reads the scalar as a YAML 1.1 boolean (`yes`, `off`, …), and returns "true" or "false".
    pub fn as_boolean(&self) -> Option<&'static str> {
        let word = self.text.as_str();
        // A boolean is in lower case, in upper case, or capitalized.
        let (_, rest) = word.split_at_checked(1)?;
        let has_valid_case = word == word.to_ascii_uppercase() || rest == rest.to_ascii_lowercase();
        match word.to_ascii_lowercase().as_str() {
            "y" | "yes" | "on" | "true" if self.is_unquoted && has_valid_case => Some("true"),
            "n" | "no" | "off" | "false" if self.is_unquoted && has_valid_case => Some("false"),
            _ => None,
        }
    }

    /// Reads the scalar as a number, and returns it in decimal. Helm writes large numbers as `8.589934592e+09`.
    pub fn as_number(&self) -> Option<String> {
        // YAML 1.1 allows underscores in a number, but only without quotes.
        let digits = if self.is_unquoted {
            self.text.replace('_', "")
        } else {
            self.text.clone()
        };
        if let Ok(number) = crate::values::parse_integer::<i128>(&digits) {
            return Some(number.to_string());
        }
        let is_number_byte = |byte: u8| byte.is_ascii_digit() || b"+-.eE".contains(&byte);
        if !digits.bytes().all(is_number_byte) {
            return None;
        }
        let number: f64 = digits.parse().ok()?;
        // Like Go, Rust prints the shortest digits that give the same number, without an exponent.
        Some(number.to_string())
    }
}

impl Node {
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Scalar(scalar) if scalar.is_null())
    }

    /// The value of a key in a mapping; `None` if it is missing or null. As in etcd, the case of the key is ignored,
    /// and the last duplicate wins.
    pub fn get(&self, key: &str) -> Option<&Self> {
        let Self::Mapping(entries) = self else {
            return None;
        };
        let has_key = |(name, _): &&(String, Self)| name.eq_ignore_ascii_case(key);
        let (_, value) = entries.iter().rev().find(has_key)?;
        Some(value).filter(|value| !value.is_null())
    }

    fn count_nodes(&self) -> usize {
        match self {
            Self::Scalar(_) => 1,
            Self::List(nodes) => 1 + nodes.iter().map(Self::count_nodes).sum::<usize>(),
            Self::Mapping(entries) => {
                1 + entries
                    .iter()
                    .map(|(_, node)| node.count_nodes())
                    .sum::<usize>()
            }
        }
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scalar(scalar) => write!(f, "{:?}", scalar.text),
            Self::List(_) => f.write_str("a list"),
            Self::Mapping(_) => f.write_str("a section"),
        }
    }
}

/// A list or mapping that is still being parsed.
struct OpenCollection {
    node: Node,
    /// The ID of its YAML anchor, or [`NO_ANCHOR`].
    anchor: usize,
    /// The key whose value comes next.
    key: Option<String>,
}

/// Parses the first document of a file; `None` if it is empty.
///
/// # Errors
/// The problem, and where it is.
pub(crate) fn parse(bytes: &[u8]) -> Result<Option<Node>, String> {
    let text = units::decode_text(bytes).map_err(|error| error.to_string())?;
    let options = options! { emit_comments: false };
    let mut open_collections: Vec<OpenCollection> = Vec::new();
    let mut anchors: HashMap<usize, Node> = HashMap::new();
    let mut root = None;
    let mut node_budget = MAX_NODES;

    for event in Parser::new_from_str_with_options(&text, options) {
        let (event, span) = event.map_err(|error| error.to_string())?;
        let line = span.start.line();
        let mut node_cost = 1;
        // Each arm yields a completed node, or goes on to the next event.
        let (node, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                let is_unquoted = style == ScalarStyle::Plain && tag.is_none();
                let text = text.into_owned();
                (Node::Scalar(Scalar { text, is_unquoted }), anchor)
            }
            Event::Alias(anchor) => {
                let node = anchors.get(&anchor).cloned();
                let cycle_error = || format!("line {line}: an alias within its own node");
                let node = node.ok_or_else(cycle_error)?;
                node_cost = node.count_nodes();
                (node, NO_ANCHOR)
            }
            Event::SequenceStart(_, anchor, _) | Event::MappingStart(_, anchor, _) => {
                let node = match event {
                    Event::SequenceStart(..) => Node::List(Vec::new()),
                    _ => Node::Mapping(Vec::new()),
                };
                open_collections.push(OpenCollection {
                    node,
                    anchor,
                    key: None,
                });
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => match open_collections.pop() {
                Some(OpenCollection { node, anchor, .. }) => (node, anchor),
                None => continue,
            },
            Event::DocumentEnd => break,
            _ => continue,
        };

        // An alias costs as much as the node that it repeats, so that nested aliases cannot exhaust memory.
        node_budget = node_budget
            .checked_sub(node_cost)
            .ok_or("it is too long, or has too many aliases")?;
        if anchor != NO_ANCHOR {
            anchors.insert(anchor, node.clone());
        }

        let Some(parent) = open_collections.last_mut() else {
            root = Some(node).filter(|node| !node.is_null());
            continue;
        };
        // Add the node to its parent. In a mapping, nodes alternate between key and value, and `<<` is YAML's merge
        // key.
        match (&mut parent.node, parent.key.take(), node) {
            (Node::List(nodes), _, node) => nodes.push(node),
            (Node::Mapping(_), None, Node::Scalar(key)) => parent.key = Some(key.text),
            (Node::Mapping(entries), Some(key), node) if key == "<<" => merge(entries, node),
            (Node::Mapping(entries), Some(key), node) => entries.push((key, node)),
            (_, _, node) => return Err(format!("line {line}: {node} cannot be a key")),
        }
    }
    Ok(root)
}

/// Merges the entries of a mapping, or of a list of mappings, into `entries`. A scalar has none.
fn merge(entries: &mut Vec<(String, Node)>, node: Node) {
    match node {
        Node::Mapping(more) => entries.extend(more),
        Node::List(mappings) => mappings.into_iter().for_each(|node| merge(entries, node)),
        Node::Scalar(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a text as the value of a key. The lookup in upper case also checks that case is ignored.
    fn scalar(text: &str) -> Scalar {
        match parse(format!("a: {text}\n").as_bytes())
            .unwrap()
            .unwrap()
            .get("A")
        {
            Some(Node::Scalar(scalar)) => scalar.clone(),
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn encodings_and_styles_parse_alike() {
        let expected = parse(b"a: 1\nb: [x, y]\n").unwrap();
        let text = "a: 1\r\nb: [x, y]\r\n";
        let encode_utf16 = |to_bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            text.encode_utf16().flat_map(to_bytes).collect()
        };
        for file in [
            text.as_bytes().to_vec(),
            // Byte order marks: UTF-8, UTF-16 little-endian, UTF-16 big-endian.
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            [&b"\xff\xfe"[..], &encode_utf16(u16::to_le_bytes)].concat(),
            [&b"\xfe\xff"[..], &encode_utf16(u16::to_be_bytes)].concat(),
            // Comments, a second document, JSON, tabs, and a merge key.
            b"# first\n---\na: 1 # one\nb:\n- x\n- y\n...\n".to_vec(),
            b"---\na: 1\nb: [x, y]\n---\na: 2\n".to_vec(),
            b"{\n\t\"a\": 1,\n\t\"b\": [\"x\", \"y\"]\n}\n".to_vec(),
            b"a:\t1\t\nb: [x,\ty]".to_vec(),
            b"z: &z {b: [x, y]}\na: 1\n<<: *z".to_vec(),
        ] {
            let found = parse(&file).unwrap().unwrap();
            let values = ["a", "b"].map(|key| found.get(key).map(ToString::to_string));
            let expected_values =
                ["a", "b"].map(|key| expected.as_ref()?.get(key).map(ToString::to_string));
            assert_eq!(
                values,
                expected_values,
                "{:?}",
                String::from_utf8_lossy(&file)
            );
        }
        for nothing in ["", "\n", "# only\n", "---\n", "~", "\u{feff}"] {
            assert_eq!(parse(nothing.as_bytes()), Ok(None), "{nothing:?}");
        }
    }

    #[test]
    fn unreadable_files_get_actionable_errors() {
        // (content of the file, part of the expected error)
        for (file, expected) in [
            (
                &b"a: 1\nb: \xe4\n"[..],
                "line 2 has a byte that is not UTF-8",
            ),
            (b"a\0:\0", "line 1"),
            (b"a: 1\n\0\0b: 2", "line 2"),
            (b"\xff\xfea", "save it as UTF-8"),
            (b"a: [", "line 1"),
            (b"a: b: c", "line 1"),
            (b"? [x]\n: y", "a list cannot be a key"),
            (b"a: &a [*a]", "alias"),
        ] {
            let error = parse(file).unwrap_err();
            assert!(error.contains(expected), "{expected}: {error}");
        }

        // The "billion laughs" attack: each level repeats the previous one nine times.
        let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..9 {
            let aliases = vec![format!("*a{}", level - 1); 9].join(", ");
            bomb += &format!("a{level}: &a{level} [{aliases}]\n");
        }
        assert_eq!(
            parse(bomb.as_bytes()),
            Err("it is too long, or has too many aliases".to_owned())
        );
    }

    #[test]
    fn plain_scalars_follow_yaml_1_1() {
        for (text, expected) in [
            ("yes", Some("true")),
            ("On", Some("true")),
            ("Y", Some("true")),
            ("TRUE", Some("true")),
            ("off", Some("false")),
            ("No", Some("false")),
            ("yES", None),
            ("\"yes\"", None),
            ("1", None),
        ] {
            assert_eq!(scalar(text).as_boolean(), expected, "{text}");
        }

        for (text, expected) in [
            ("8.589934592e+09", Some("8589934592")),
            ("\"3.145728e+06\"", Some("3145728")),
            ("1e3", Some("1000")),
            ("2.", Some("2")),
            ("1_000", Some("1000")),
            ("0x10", Some("16")),
            ("010", Some("8")),
            ("+5", Some("5")),
            ("1.5", Some("1.5")),
            ("-1", Some("-1")),
            ("18446744073709551615", Some("18446744073709551615")),
            ("1.2345678901234567e+18", Some("1234567890123456800")),
            ("1e", None),
            ("inf", None),
            ("5s", None),
        ] {
            assert_eq!(scalar(text).as_number().as_deref(), expected, "{text}");
        }
    }
}
