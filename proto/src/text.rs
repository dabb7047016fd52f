//! Formats requests for logs, in the text format of Go's messages. Values and passwords are never logged; for a value
//! only its size is.

use std::fmt::{self, Display, Formatter, Write};

use crate::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, InternalRaftRequest, PutRequest, RangeRequest,
    RequestHeader, RequestOp, TxnRequest, compare::TargetUnion, request_op,
};

/// Displays a request for logs, without its values and passwords.
pub struct Text<'a, T>(pub &'a T);

/// The length in bytes after which further operations of a transaction are omitted. A transaction may have thousands.
pub const MAX_TEXT_BYTES: usize = 4 << 10;

/// Displays bytes in quotes. Valid UTF-8 is kept; control characters and invalid bytes get hexadecimal escapes.
struct Quoted<'a>(&'a [u8]);

impl Display for Quoted<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for chunk in self.0.utf8_chunks() {
            for c in chunk.valid().chars() {
                match c {
                    '"' | '\\' => write!(f, "\\{c}")?,
                    '\n' => f.write_str("\\n")?,
                    '\r' => f.write_str("\\r")?,
                    '\t' => f.write_str("\\t")?,
                    c if c < ' ' || c == '\x7f' => write!(f, "\\x{:02x}", c as u32)?,
                    c => f.write_char(c)?,
                }
            }
            for byte in chunk.invalid() {
                write!(f, "\\x{byte:02x}")?;
            }
        }
        f.write_char('"')
    }
}

/// Displays bytes in quotes, with octal escapes for all but printable ASCII. etcd uses this older format in the
/// requests from which it omits values.
struct Octal<'a>(&'a [u8]);

impl Display for Octal<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for &byte in self.0 {
            match byte {
                b'"' | b'\\' => write!(f, "\\{}", char::from(byte))?,
                b'\n' => f.write_str("\\n")?,
                b'\r' => f.write_str("\\r")?,
                b'\t' => f.write_str("\\t")?,
                b' '..=b'~' => f.write_char(char::from(byte))?,
                byte => write!(f, "\\{byte:03o}")?,
            }
        }
        f.write_char('"')
    }
}

/// Writes `name:value` pairs, separated by spaces. All methods but `write_field` omit a default value, as Go does.
struct Fields<'a, 'b> {
    f: &'a mut Formatter<'b>,
    has_fields: bool,
}

impl<'a, 'b> Fields<'a, 'b> {
    fn new(f: &'a mut Formatter<'b>) -> Self {
        Self {
            f,
            has_fields: false,
        }
    }

    fn write_field(&mut self, name: &str, value: &dyn Display) -> fmt::Result {
        if self.has_fields {
            self.f.write_char(' ')?;
        }
        self.has_fields = true;
        write!(self.f, "{name}:{value}")
    }

    fn write_quoted(&mut self, name: &str, value: &[u8]) -> fmt::Result {
        if value.is_empty() {
            Ok(())
        } else {
            self.write_field(name, &Quoted(value))
        }
    }

    fn write_octal(&mut self, name: &str, value: &[u8]) -> fmt::Result {
        if value.is_empty() {
            Ok(())
        } else {
            self.write_field(name, &Octal(value))
        }
    }

    fn write_if_nonzero(&mut self, name: &str, value: i64) -> fmt::Result {
        match value {
            0 => Ok(()),
            value => self.write_field(name, &value),
        }
    }

    fn write_if_true(&mut self, name: &str, value: bool) -> fmt::Result {
        if value {
            self.write_field(name, &true)
        } else {
            Ok(())
        }
    }
}

impl Display for Text<'_, RangeRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let request = self.0;
        let mut fields = Fields::new(f);
        fields.write_quoted("key", &request.key)?;
        fields.write_quoted("range_end", &request.range_end)?;
        fields.write_if_nonzero("limit", request.limit)?;
        fields.write_if_nonzero("revision", request.revision)?;
        if request.sort_order != 0 {
            fields.write_field("sort_order", &request.sort_order().as_str_name())?;
        }
        if request.sort_target != 0 {
            fields.write_field("sort_target", &request.sort_target().as_str_name())?;
        }
        fields.write_if_true("serializable", request.serializable)?;
        fields.write_if_true("keys_only", request.keys_only)?;
        fields.write_if_true("count_only", request.count_only)?;
        fields.write_if_nonzero("min_mod_revision", request.min_mod_revision)?;
        fields.write_if_nonzero("max_mod_revision", request.max_mod_revision)?;
        fields.write_if_nonzero("min_create_revision", request.min_create_revision)?;
        fields.write_if_nonzero("max_create_revision", request.max_create_revision)
    }
}

impl Display for Text<'_, PutRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let request = self.0;
        let mut fields = Fields::new(f);
        // etcd formats a put by hand to omit its value, and that code escapes the key in octal.
        fields.write_octal("key", &request.key)?;
        fields.write_field("value_size", &request.value.len())?;
        fields.write_if_nonzero("lease", request.lease)?;
        fields.write_if_true("prev_kv", request.prev_kv)?;
        fields.write_if_true("ignore_value", request.ignore_value)?;
        fields.write_if_true("ignore_lease", request.ignore_lease)
    }
}

impl Display for Text<'_, DeleteRangeRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let request = self.0;
        let mut fields = Fields::new(f);
        fields.write_quoted("key", &request.key)?;
        fields.write_quoted("range_end", &request.range_end)?;
        fields.write_if_true("prev_kv", request.prev_kv)
    }
}

impl Display for Text<'_, CompactionRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut fields = Fields::new(f);
        fields.write_if_nonzero("revision", self.0.revision)?;
        fields.write_if_true("physical", self.0.physical)
    }
}

impl Display for Text<'_, TxnRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        push_list(&mut text, "compare", &self.0.compare);
        push_list(&mut text, " success", &self.0.success);
        push_list(&mut text, " failure", &self.0.failure);
        f.write_str(&text)
    }
}

/// Appends `name:<item item>`. Items are omitted once `text` is longer than [`MAX_TEXT_BYTES`].
fn push_list<'a, T>(text: &mut String, name: &str, items: &'a [T])
where
    Text<'a, T>: Display,
{
    let _ = write!(text, "{name}:<");
    for (index, item) in items.iter().enumerate() {
        if text.len() > MAX_TEXT_BYTES {
            text.push_str(" ...");
            break;
        }
        if index > 0 {
            text.push(' ');
        }
        let _ = write!(text, "{}", Text(item));
    }
    text.push('>');
}

impl Display for Text<'_, Compare> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let compare = self.0;
        let mut fields = Fields::new(f);
        if compare.result != 0 {
            fields.write_field("result", &compare.result().as_str_name())?;
        }
        if compare.target != 0 {
            fields.write_field("target", &compare.target().as_str_name())?;
        }

        // etcd logs only the size of a compared value, and then writes the keys with octal escapes.
        let is_redacted = matches!(compare.target_union, Some(TargetUnion::Value(_)));
        if is_redacted {
            fields.write_octal("key", &compare.key)?
        } else {
            fields.write_quoted("key", &compare.key)?
        }

        match &compare.target_union {
            Some(TargetUnion::Version(version)) => fields.write_field("version", version)?,
            Some(TargetUnion::CreateRevision(revision)) => {
                fields.write_field("create_revision", revision)?;
            }
            Some(TargetUnion::ModRevision(revision)) => {
                fields.write_field("mod_revision", revision)?
            }
            Some(TargetUnion::Value(value)) => fields.write_field("value_size", &value.len())?,
            Some(TargetUnion::Lease(lease)) => fields.write_field("lease", lease)?,
            None => {}
        }

        if is_redacted {
            fields.write_octal("range_end", &compare.range_end)
        } else {
            fields.write_quoted("range_end", &compare.range_end)
        }
    }
}

impl Display for Text<'_, RequestOp> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        // The brackets match etcd's logs: angle brackets where etcd formats a request by hand, braces elsewhere.
        match &self.0.request {
            Some(request_op::Request::RequestRange(op)) => {
                write!(f, "request_range:{{{}}}", Text(op))
            }
            Some(request_op::Request::RequestPut(op)) => write!(f, "request_put:<{}>", Text(op)),
            Some(request_op::Request::RequestDeleteRange(op)) => {
                write!(f, "request_delete_range:{{{}}}", Text(op))
            }
            Some(request_op::Request::RequestTxn(op)) => write!(f, "request_txn:<{}>", Text(op)),
            None => Ok(()),
        }
    }
}

impl Display for Text<'_, RequestHeader> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let header = self.0;
        let mut fields = Fields::new(f);
        if header.id != 0 {
            fields.write_field("ID", &header.id)?;
        }
        fields.write_quoted("username", header.username.as_bytes())?;
        if header.auth_revision != 0 {
            fields.write_field("auth_revision", &header.auth_revision)?;
        }
        Ok(())
    }
}

/// Shows the content of entries about keys, leases and compaction. Of all other entries it shows only the kind.
impl Display for Text<'_, InternalRaftRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let request = self.0;
        let header = request
            .header
            .as_ref()
            .map(|header| Text(header).to_string())
            .unwrap_or_default();

        // The brackets match etcd's logs: angle brackets where etcd formats a request by hand, braces elsewhere.
        if let Some(put) = &request.put {
            write!(f, "header:<{header}> put:<{}>", Text(put))
        } else if let Some(txn) = &request.txn {
            write!(f, "header:<{header}> txn:<{}>", Text(txn))
        } else if let Some(grant) = &request.lease_grant {
            write!(
                f,
                "header:<{header}> lease_grant:<ttl:{}-second id:{:016x}>",
                grant.ttl, grant.id
            )
        } else if let Some(revoke) = &request.lease_revoke {
            write!(f, "header:<{header}> lease_revoke:<id:{:016x}>", revoke.id)
        } else if let Some(delete) = &request.delete_range {
            write!(f, "header:{{{header}}} delete_range:{{{}}}", Text(delete))
        } else if let Some(compaction) = &request.compaction {
            write!(f, "header:{{{header}}} compaction:{{{}}}", Text(compaction))
        } else {
            let kind = match request {
                _ if request.lease_checkpoint.is_some() => "lease_checkpoint",
                _ if request.alarm.is_some() => "alarm",
                _ if request.cluster_version_set.is_some() => "cluster_version_set",
                _ if request.cluster_member_attr_set.is_some() => "cluster_member_attr_set",
                _ if request.downgrade_info_set.is_some() => "downgrade_info_set",
                _ => "auth",
            };
            write!(f, "header:{{{header}}} {kind}:{{}}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_logged_without_their_values() {
        let assert_text = |text: String, expected: &str| assert_eq!(text, expected);
        // In a range, unprintable bytes get hexadecimal escapes, and valid UTF-8 is kept.
        let range = RangeRequest {
            key: "a\"\n\x01\u{e9}".into(),
            range_end: vec![0xff, b'b'].into(),
            limit: 5,
            sort_order: crate::etcdserverpb::range_request::SortOrder::Descend as i32,
            keys_only: true,
            ..RangeRequest::default()
        };
        assert_text(
            Text(&range).to_string(),
            "key:\"a\\\"\\n\\x01\u{e9}\" range_end:\"\\xffb\" limit:5 sort_order:DESCEND \
             keys_only:true",
        );

        // Of a value, only the size is shown.
        let put = PutRequest {
            key: "k".into(),
            value: "secret".into(),
            lease: 7,
            ..PutRequest::default()
        };
        assert_text(Text(&put).to_string(), "key:\"k\" value_size:6 lease:7");

        // In a put, all bytes but printable ASCII get octal escapes.
        let unprintable = PutRequest {
            key: "\u{1}\u{e9}\"".into(),
            ..PutRequest::default()
        };
        assert_text(
            Text(&unprintable).to_string(),
            "key:\"\\001\\303\\251\\\"\" value_size:0",
        );

        // A transaction with one comparison and two puts shows none of their values.
        let txn = TxnRequest {
            compare: vec![Compare {
                target: crate::etcdserverpb::compare::CompareTarget::Value as i32,
                key: "k".into(),
                target_union: Some(TargetUnion::Value("secret".into())),
                ..Compare::default()
            }],
            success: vec![
                RequestOp {
                    request: Some(request_op::Request::RequestPut(put.clone())),
                };
                2
            ],
            failure: Vec::new(),
        };
        let entry = InternalRaftRequest {
            header: Some(RequestHeader {
                id: 9,
                ..RequestHeader::default()
            }),
            txn: Some(txn.clone()),
            ..InternalRaftRequest::default()
        };
        assert_text(
            Text(&entry).to_string(),
            "header:<ID:9> txn:<compare:<target:VALUE key:\"k\" value_size:6> \
             success:<request_put:<key:\"k\" value_size:6 lease:7> \
             request_put:<key:\"k\" value_size:6 lease:7>> failure:<>>",
        );

        // A long transaction is cut off. It exceeds the limit only by its last operation and the closing text.
        let long_txn = TxnRequest {
            success: vec![txn.success[0].clone(); 10_000],
            ..txn
        };
        let text = Text(&long_txn).to_string();
        assert!(
            text.len() < MAX_TEXT_BYTES + 100 && text.contains(" ...>"),
            "{text}"
        );
    }
}
