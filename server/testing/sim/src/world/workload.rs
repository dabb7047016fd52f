//! The clients' events: requests, responses, timeouts, lease renewals and watch streams.

use checker::{Operation, Outcome, Request};
use rand::Rng;

use super::{Event, MICRO, MILLI, SECOND, Time, World};
use crate::{
    clients, convert,
    node::{Reader, Waiter},
};

/// The request timeout of clients.
const REQUEST_TIMEOUT: Time = SECOND;

impl World {
    /// Sends a client's next request to a random serving member. If there is none, the client tries again later.
    pub(super) fn begin_operation(&mut self, client: u64) {
        if self.is_winding_down {
            return;
        }
        let serving = self.serving_members();
        if serving.is_empty() {
            let delay = self.rng.random_range(50 * MILLI..200 * MILLI);
            self.schedule_after(delay, Event::BeginOperation(client));
            return;
        }
        let member = serving[self.rng.random_range(0..serving.len())];
        self.send_request(client, member);
    }

    /// Records a random request in the history, with an unknown outcome, and schedules its arrival and its timeout.
    pub(super) fn send_request(&mut self, client: u64, member: u64) {
        let request = self.clients.random_request(&mut self.rng);
        let operation = self.clients.operations.len();
        self.clients.operations.push(Operation {
            client,
            member,
            request,
            start: self.now,
            end: None,
            outcome: Outcome::Unknown,
        });
        let delay = self.client_latency();
        self.schedule_after(delay, Event::ClientRequest { member, operation });
        self.schedule_after(REQUEST_TIMEOUT, Event::RequestTimeout(operation));
    }

    fn client_latency(&mut self) -> Time {
        self.rng.random_range(50 * MICRO..2 * MILLI)
    }

    /// Members that clients may use. Learners are excluded, because they refuse most kinds of requests.
    pub(crate) fn serving_members(&self) -> Vec<u64> {
        self.hosts
            .iter()
            .filter_map(|(id, host)| {
                let node = host.node.as_deref()?;
                let members = &node.machine.published().members;
                let is_voter = members.get(*id).is_some_and(|member| !member.is_learner);
                (node.serving && is_voter && !self.is_draining(*id)).then_some(*id)
            })
            .collect()
    }

    /// Handles the arrival of a request at a member. `operation` is its index in the recorded history.
    pub(super) fn handle_request(&mut self, member: u64, operation: usize) {
        // A removed member that has shut down has no host, and so no clock.
        let member_now = self.hosts.get(&member).map(|_| self.clock(member));
        let paused_until = self.hosts.get(&member).map_or(0, |host| host.paused_until);
        // A paused member receives the request when it resumes.
        if paused_until > self.now {
            let delay = paused_until - self.now;
            self.schedule_after(delay, Event::ClientRequest { member, operation });
            return;
        }

        let request = self.clients.operations[operation].request.clone();
        let node = self.node(member).filter(|node| node.serving);
        let (Some(node), Some(member_now)) = (node, member_now) else {
            // The member is down or not serving yet, so it refuses the connection.
            return self.send_response(operation, Outcome::Refused(checker::Refusal::Other));
        };

        // A serializable read is served at once. Other reads wait for ReadIndex, and writes go through the log.
        if let Request::Range {
            serializable: true, ..
        } = request
        {
            let outcome = clients::read(node, &request);
            return self.send_response(operation, outcome);
        }
        if clients::is_read_only(&request) {
            node.queue_read(Reader::Client(operation))
        } else {
            node.propose(
                convert::to_raft_request(&request),
                Waiter::Client(operation),
                member_now,
            )
        }
        self.run_raft_thread(member);
    }

    pub(super) fn send_response(&mut self, operation: usize, outcome: Outcome) {
        let delay = self.client_latency();
        self.schedule_after(delay, Event::ClientResponse(operation, Box::new(outcome)));
    }

    pub(super) fn handle_response(&mut self, operation: usize, outcome: Outcome) {
        let recorded = &mut self.clients.operations[operation];
        if recorded.end.is_some() {
            // The request has already timed out, so the client never sees this response.
            return;
        }
        recorded.end = Some(self.now);
        let client = recorded.client;
        if let Outcome::Done(response) = &outcome {
            self.report.answered += 1;
            self.clients.record_response(response);
        }
        self.clients.operations[operation].outcome = outcome;
        self.schedule_next_operation(client);
    }

    /// Ends an operation that has no response yet. Its outcome stays unknown, and its client moves on.
    pub(super) fn time_out(&mut self, operation: usize) {
        let recorded = &mut self.clients.operations[operation];
        if recorded.end.is_none() {
            recorded.end = Some(self.now);
            let client = recorded.client;
            self.schedule_next_operation(client);
        }
    }

    fn schedule_next_operation(&mut self, client: u64) {
        let delay = self.rng.random_range(20 * MILLI..400 * MILLI);
        self.schedule_after(delay, Event::BeginOperation(client));
    }

    /// Sends a lease renewal to the leader that a random member reports, and schedules the next renewal. The interval
    /// can exceed the TTL, so that some leases expire.
    pub(super) fn request_lease_renewal(&mut self, lease: i64) {
        if self.is_winding_down {
            return;
        }
        let delay = self.rng.random_range(200 * MILLI..4 * SECOND);
        self.schedule_after(delay, Event::RenewLease(lease));
        let serving = self.serving_members();
        if serving.is_empty() {
            return;
        }
        let contacted_member = serving[self.rng.random_range(0..serving.len())];
        let leader = self.node(contacted_member).unwrap().driver.status().leader;
        // The renewal is lost if that leader is unknown, paused or down.
        let Some(host) = self
            .hosts
            .get(&leader)
            .filter(|host| host.paused_until <= self.now)
        else {
            return;
        };
        if host.node.is_some() {
            let member_now = self.clock(leader);
            let node = self.node(leader).unwrap();
            // Like a linearizable read, a renewal waits until a quorum has confirmed the leader.
            node.queue_read(Reader::LeaseRenewal {
                lease,
                started_at: member_now,
            });
            self.run_raft_thread(leader);
        }
    }

    /// A client polls its watch stream: it opens the stream, reads responses, or moves to another member.
    pub(super) fn poll_watch(&mut self, watch_client_index: usize) {
        // One delay in ten is long. It simulates a slow client, whose stream buffer may overflow.
        let delay = match self.rng.random_range(0..10) {
            0 => self.rng.random_range(0..3 * SECOND),
            _ => self.rng.random_range(0..200 * MILLI),
        };
        self.schedule_after(delay, Event::PollWatch(watch_client_index));

        let serving = self.serving_members();
        let random_member = if serving.is_empty() {
            None
        } else {
            Some(serving[self.rng.random_range(0..serving.len())])
        };
        let is_evicted = self.watch_clients[watch_client_index]
            .member()
            .is_some_and(|(id, _)| self.is_draining(id));
        let should_reconnect = self.rng.random_bool(0.02) || is_evicted;
        let requests_progress = self.rng.random_bool(0.1);

        let now = self.now;
        let watch_client = &mut self.watch_clients[watch_client_index];
        let Some((id, incarnation)) = watch_client.member() else {
            // The stream is closed, so reopen it at a random member.
            if let Some(id) = random_member {
                let node = self.hosts.get_mut(&id).unwrap().node.as_deref_mut();
                watch_client.open(node.unwrap());
            }
            return;
        };

        let host = self.hosts.get_mut(&id);
        if host.as_ref().is_some_and(|host| host.paused_until > now) {
            return;
        }
        let node = host.and_then(|host| host.node.as_deref_mut());
        let Some(node) = node.filter(|node| node.incarnation == incarnation) else {
            // The member has crashed since the stream was opened.
            return watch_client.close(None, now);
        };

        watch_client.read_responses(node, now);
        if requests_progress {
            watch_client.request_progress(node);
        }
        if should_reconnect && !self.is_winding_down {
            watch_client.close(Some(node), now);
        }
    }
}
