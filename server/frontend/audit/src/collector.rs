//! The output to a collector: OTLP logs over gRPC. The SDK's exporter is not used, because it drops what it cannot send.

use std::time::Duration;

use jiff::Timestamp;
use opentelemetry_proto::tonic::{
    collector::logs::v1::{ExportLogsServiceRequest, logs_service_client::LogsServiceClient},
    common::v1::{
        AnyValue, ArrayValue, InstrumentationScope, KeyValue, KeyValueList, any_value::Value as Any,
    },
    logs::v1::{LogRecord, ResourceLogs, ScopeLogs, SeverityNumber},
    resource::v1::Resource,
};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, transport::Channel};
use tracing::error;

use crate::queue::{Queue, RETRY_DELAY};

const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The name of the instrumentation scope, and the event name of each log record.
const SCOPE_AND_EVENT_NAME: &str = "cairn.audit";
/// A chunk above this size is dropped if the collector refuses it as too large. Collectors accept 4 MiB by default.
const MAX_RETRIED_BYTES: usize = 2 << 20;

/// Exports the queue's lines for as long as the process runs. A retry after a timeout may deliver some lines twice.
pub(crate) async fn run(queue: &Queue, channel: Channel, member: &str) {
    let mut client = LogsServiceClient::new(channel);
    loop {
        let batch_delay = queue.wait_for_lines().await;
        sleep(batch_delay).await;
        let chunk = queue.take();
        // Retry until the collector accepts the chunk, in whole or in part, or refuses it permanently.
        let (lost_records, error) = loop {
            let exported = timeout(
                EXPORT_TIMEOUT,
                client.export(build_export_request(&chunk, member)),
            )
            .await;
            match exported.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time"))) {
                Ok(response) => {
                    let partial = response.into_inner().partial_success.unwrap_or_default();
                    break (partial.rejected_log_records as u64, partial.error_message);
                }
                Err(status) if is_permanent_failure(&status, &chunk) => {
                    break (lines(&chunk).count() as u64, status.message().to_owned());
                }
                Err(status) => queue.report_failure(&status),
            }
            sleep(RETRY_DELAY).await;
        };

        if lost_records > 0 {
            error!(
                records = lost_records,
                error, "the collector has rejected audit records"
            );
        }
        queue.finish(&chunk, lost_records);
    }
}

/// Whether the collector refuses these records, so that a retry would block all later ones.
fn is_permanent_failure(status: &Status, chunk: &[u8]) -> bool {
    match status.code() {
        Code::InvalidArgument => true,
        Code::ResourceExhausted | Code::OutOfRange => chunk.len() > MAX_RETRIED_BYTES,
        _ => false,
    }
}

fn lines(chunk: &[u8]) -> impl Iterator<Item = &[u8]> {
    chunk.split_inclusive(|byte| *byte == b'\n')
}

fn build_export_request(chunk: &[u8], member: &str) -> ExportLogsServiceRequest {
    let records = lines(chunk).filter_map(|line| serde_json::from_slice(line).ok());
    let resource = [("service.name", "cairn"), ("service.instance.id", member)]
        .map(|(key, value)| attribute(key.to_owned(), value.into()));
    ExportLogsServiceRequest {
        resource_logs: vec![ResourceLogs {
            resource: Some(Resource {
                attributes: resource.into(),
                ..Resource::default()
            }),
            scope_logs: vec![ScopeLogs {
                scope: Some(InstrumentationScope {
                    name: SCOPE_AND_EVENT_NAME.to_owned(),
                    ..InstrumentationScope::default()
                }),
                log_records: records.map(log_record).collect(),
                ..ScopeLogs::default()
            }],
            ..ResourceLogs::default()
        }],
    }
}

/// Converts an audit line to an OTLP log record, whose body has the same fields as the line.
fn log_record(line: Value) -> LogRecord {
    let time = line["time"].as_str().and_then(|time| time.parse().ok());
    // In OTLP, 0 means that the time is unknown.
    let time = time.map_or(0, |time: Timestamp| time.as_nanosecond() as u64);
    let severity = if line["code"] == "OK" {
        SeverityNumber::Info
    } else {
        SeverityNumber::Warn
    };
    LogRecord {
        time_unix_nano: time,
        observed_time_unix_nano: time,
        severity_number: severity.into(),
        event_name: SCOPE_AND_EVENT_NAME.to_owned(),
        body: Some(to_any_value(line)),
        ..LogRecord::default()
    }
}

fn attribute(key: String, value: Value) -> KeyValue {
    KeyValue {
        key,
        value: Some(to_any_value(value)),
        ..KeyValue::default()
    }
}

/// Converts JSON to OTLP's equivalent type.
fn to_any_value(value: Value) -> AnyValue {
    let value = match value {
        Value::Null => None,
        Value::Bool(value) => Some(Any::BoolValue(value)),
        Value::Number(number) => number.as_i64().map(Any::IntValue),
        Value::String(text) => Some(Any::StringValue(text)),
        Value::Array(values) => Some(Any::ArrayValue(ArrayValue {
            values: values.into_iter().map(to_any_value).collect(),
        })),
        Value::Object(fields) => Some(Any::KvlistValue(KeyValueList {
            values: fields
                .into_iter()
                .map(|(key, value)| attribute(key, value))
                .collect(),
        })),
    };
    AnyValue { value }
}
