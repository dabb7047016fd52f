//! The demo's client pods. One waits for commands. The other, the writer, writes keys and prints for each write whether
//! it was acknowledged.

use std::{collections::BTreeSet, fmt};

use anyhow::{Context, Result};

/// The prefix of the writer's keys.
pub const PREFIX: &str = "writes/";
/// The writer's maximum run time in seconds, in case the demo does not stop it.
pub const MAX_SECONDS: u32 = 900;

/// The writer's shell script. It runs etcdctl once for each key, and prints a line for each: the outcome, the number of
/// the write, and the machine's uptime in seconds.
pub const SCRIPT: &str = "number=0
while [ ! -e /tmp/stop ] && [ $number -lt 50000 ]; do
  number=$((number + 1))
  word=acknowledged
  etcdctl put writes/$number $number > /dev/null 2> /tmp/error || word=refused
  read now rest < /proc/uptime
  echo $word $number $now
done";

/// The outcomes of the writer's writes.
#[derive(Debug, Default)]
pub struct Writes {
    /// The numbers of the writes that the cluster acknowledged.
    pub acknowledged: BTreeSet<u64>,
    /// How many writes failed.
    pub refused: usize,
    /// The longest time between two acknowledged writes, in seconds.
    pub longest_pause: f64,
}

impl Writes {
    /// Parses the writer's log. The last line may be incomplete, and is then ignored.
    pub fn read(log: &str) -> Result<Self> {
        let mut writes = Self::default();
        let mut last_acknowledged_at: Option<f64> = None;
        let complete_lines = log.rfind('\n').map_or("", |end| &log[..end]);
        for line in complete_lines.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [outcome, number, written_at] = words[..] else {
                anyhow::bail!("the writer printed {line:?}");
            };
            if outcome != "acknowledged" {
                writes.refused += 1;
                continue;
            }
            writes
                .acknowledged
                .insert(number.parse().context("a write has no number")?);
            let written_at: f64 = written_at.parse().context("a write has no time")?;
            let pause = last_acknowledged_at.map_or(0.0, |last_acknowledged_at| {
                written_at - last_acknowledged_at
            });
            writes.longest_pause = writes.longest_pause.max(pause);
            last_acknowledged_at = Some(written_at);
        }
        Ok(writes)
    }
}

impl fmt::Display for Writes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} writes acknowledged, {} refused, the longest pause between two {:.1} s",
            self.acknowledged.len(),
            self.refused,
            self.longest_pause
        )
    }
}

/// The manifest of a restricted pod that runs `script`, with an etcdctl that is configured for the demo's cluster.
/// Kubernetes ends the pod after `deadline_seconds`, if given.
pub fn pod(name: &str, script: &str, deadline_seconds: Option<u32>) -> String {
    let lifetime_field = match deadline_seconds {
        Some(seconds) => format!("activeDeadlineSeconds: {seconds}"),
        None => "terminationGracePeriodSeconds: 1".to_owned(),
    };
    // Indent the script's lines for the YAML block below.
    let script = script.replace('\n', "\n          ");
    format!(
        "apiVersion: v1
kind: Pod
metadata:
  name: {name}
  namespace: demo
spec:
  restartPolicy: Never
  {lifetime_field}
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: etcdctl
      image: cairn.test/tools:1
      command:
        - sh
        - -c
        - |
          {script}
      env:
        - name: ETCDCTL_ENDPOINTS
          value: https://my-etcd-client.demo.svc:2379
        - name: ETCDCTL_CACERT
          value: /certificates/ca.crt
        - name: ETCDCTL_CERT
          value: /certificates/tls.crt
        - name: ETCDCTL_KEY
          value: /certificates/tls.key
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - name: tmp
          mountPath: /tmp
        - name: certificates
          mountPath: /certificates
          readOnly: true
  volumes:
    - name: tmp
      emptyDir: {{}}
    - name: certificates
      secret:
        secretName: my-etcd-client-tls
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_gives_counts_and_longest_pause() {
        let log = "acknowledged 1 10.00\nacknowledged 2 10.05\nrefused 3 12.00\n\
                   acknowledged 4 13.05\nacknowl";
        let writes = Writes::read(log).unwrap();
        assert_eq!(writes.acknowledged, BTreeSet::from([1, 2, 4]));
        assert_eq!(writes.refused, 1);
        // The longest pause is the one around the refused write: 13.05 - 10.05.
        assert!(
            (writes.longest_pause - 3.0).abs() < 1e-9,
            "{}",
            writes.longest_pause
        );
        assert!(Writes::read("").unwrap().acknowledged.is_empty());
        assert!(Writes::read("what is this\nthing\n").is_err());
    }
}
