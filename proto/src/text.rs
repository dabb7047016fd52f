//! Formats requests for logs, in the text format of Go's messages. Values and passwords are never logged; for a value
//! only its size is.

use std::fmt::{self, Display, Formatter, Write};

use crate::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, InternalRaftRequest, PutRequest, RangeRequest,
    RequestHeader, RequestOp, TxnRequest, compare::TargetUnion, request_op,
};

/// A request that logs may show.
pub struct Text<'a, T>(pub &'a T);

/// The length in bytes after which further operations of a transaction are omitted. A transaction may have thousands.
pub const MAX_TEXT: usize = 4 << 10;

/// Bytes in quotes, with unprintable ones escaped.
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

/// The same with octal escapes, the older format that etcd still uses where it omits values.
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

/// Fields with a space between; those that are unset are left out.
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

    fn put(&mut self, name: &str, value: &dyn Display) -> fmt::Result {
        if std::mem::replace(&mut self.has_fields, true) {
            self.f.write_char(' ')?;
        }
        write!(self.f, "{name}:{value}")
    }

    fn put_quoted(&mut self, name: &str, value: &[u8]) -> fmt::Result {
        if value.is_empty() {
            Ok(())
        } else {
            self.put(name, &Quoted(value))
        }
    }

    fn put_octal(&mut self, name: &str, value: &[u8]) -> fmt::Result {
        if value.is_empty() {
            Ok(())
        } else {
            self.put(name, &Octal(value))
        }
    }

    fn put_number(&mut self, name: &str, value: i64) -> fmt::Result {
        match value {
            0 => Ok(()),
            value => self.put(name, &value),
        }
    }

    fn put_flag(&mut self, name: &str, value: bool) -> fmt::Result {
        if value { self.put(name, &true) } else { Ok(()) }
    }
}

impl Display for Text<'_, RangeRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let request = self.0;
        let mut fields = Fields::new(f);
        fields.put_quoted("key", &request.key)?;
        fields.put_quoted("range_end", &request.range_end)?;
        fields.put_number("limit", request.limit)?;
        fields.put_number("revision", request.revision)?;
        if request.sort_order != 0 {
            fields.put("sort_order", &request.sort_order().as_str_name())?;
        }
        if request.sort_target != 0 {
            fields.put("sort_target", &request.sort_target().as_str_name())?;
        }
        fields.put_flag("serializable", request.serializable)?;
        fields.put_flag("keys_only", request.keys_only)?;
        fields.put_flag("count_only", request.count_only)?;
        fields.put_number("min_mod_revision", request.min_mod_revision)?;
        fields.put_number("max_mod_revision", request.max_mod_revision)?;
        fields.put_number("min_create_revision", request.min_create_revision)?;
        fields.put_number("max_create_revision", request.max_create_revision)
    }
}

impl Display for Text<'_, PutRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let request = self.0;
        let mut fields = Fields::new(f);
        fields.put_octal("key", &request.key)?;
        fields.put("value_size", &request.value.len())?;
        fields.put_number("lease", request.lease)?;
        fields.put_flag("prev_kv", request.prev_kv)?;
        fields.put_flag("ignore_value", request.ignore_value)?;
        fields.put_flag("ignore_lease", request.ignore_lease)
    }
}

impl Display for Text<'_, DeleteRangeRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let request = self.0;
        let mut fields = Fields::new(f);
        fields.put_quoted("key", &request.key)?;
        fields.put_quoted("range_end", &request.range_end)?;
        fields.put_flag("prev_kv", request.prev_kv)
    }
}

impl Display for Text<'_, CompactionRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut fields = Fields::new(f);
        fields.put_number("revision", self.0.revision)?;
        fields.put_flag("physical", self.0.physical)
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

/// Appends `name:<item item>`. Items are omitted once `text` is longer than [`MAX_TEXT`].
fn push_list<'a, T>(text: &mut String, name: &str, items: &'a [T])
where
    Text<'a, T>: Display,
{
    let _ = write!(text, "{name}:<");
    for (index, item) in items.iter().enumerate() {
        if text.len() > MAX_TEXT {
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
            fields.put("result", &compare.result().as_str_name())?;
        }
        if compare.target != 0 {
            fields.put("target", &compare.target().as_str_name())?;
        }

        let is_redacted = matches!(compare.target_union, Some(TargetUnion::Value(_)));
        if is_redacted {
            fields.put_octal("key", &compare.key)?
        } else {
            fields.put_quoted("key", &compare.key)?
        }

        match &compare.target_union {
            Some(TargetUnion::Version(version)) => fields.put("version", version)?,
            Some(TargetUnion::CreateRevision(revision)) => {
                fields.put("create_revision", revision)?;
            }
            Some(TargetUnion::ModRevision(revision)) => fields.put("mod_revision", revision)?,
            Some(TargetUnion::Value(value)) => fields.put("value_size", &value.len())?,
            Some(TargetUnion::Lease(lease)) => fields.put("lease", lease)?,
            None => {}
        }

        if is_redacted {
            fields.put_octal("range_end", &compare.range_end)
        } else {
            fields.put_quoted("range_end", &compare.range_end)
        }
    }
}

impl Display for Text<'_, RequestOp> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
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
            fields.put("ID", &header.id)?;
        }
        fields.put_quoted("username", header.username.as_bytes())?;
        if header.auth_revision != 0 {
            fields.put("auth_revision", &header.auth_revision)?;
        }
        Ok(())
    }
}

/// Shows only the kind of an entry, unless it is about keys, leases or compaction.
impl Display for Text<'_, InternalRaftRequest> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let request = self.0;
        let header = request
            .header
            .as_ref()
            .map(|header| Text(header).to_string())
            .unwrap_or_default();

        // etcd formats the requests that it shortens by hand, with angle brackets. The others have braces.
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
        let check = |text: String, expected: &str| assert_eq!(text, expected);
        let range = RangeRequest {
            key: "a\"\n\x01\u{e9}".into(),
            range_end: vec![0xff, b'b'].into(),
            limit: 5,
            sort_order: crate::etcdserverpb::range_request::SortOrder::Descend as i32,
            keys_only: true,
            ..RangeRequest::default()
        };
        check(
            Text(&range).to_string(),
            "key:\"a\\\"\\n\\x01\u{e9}\" range_end:\"\\xffb\" limit:5 sort_order:DESCEND \
             keys_only:true",
        );

        let put = PutRequest {
            key: "k".into(),
            value: "secret".into(),
            lease: 7,
            ..PutRequest::default()
        };
        check(Text(&put).to_string(), "key:\"k\" value_size:6 lease:7");

        let unprintable = PutRequest {
            key: "\u{1}\u{e9}\"".into(),
            ..PutRequest::default()
        };
        check(
            Text(&unprintable).to_string(),
            "key:\"\\001\\303\\251\\\"\" value_size:0",
        );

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
        check(
            Text(&entry).to_string(),
            "header:<ID:9> txn:<compare:<target:VALUE key:\"k\" value_size:6> \
             success:<request_put:<key:\"k\" value_size:6 lease:7> \
             request_put:<key:\"k\" value_size:6 lease:7>> failure:<>>",
        );

        let long_txn = TxnRequest {
            success: vec![txn.success[0].clone(); 10_000],
            ..txn
        };
        let text = Text(&long_txn).to_string();
        assert!(
            text.len() < MAX_TEXT + 100 && text.contains(" ...>"),
            "{text}"
        );
    }
}
