//! `cairn ui`: connects the crate `console` to a cluster and a socket, and opens a browser.

use std::{
    env, future,
    io::{self, IsTerminal, Write},
    net::{Ipv4Addr, SocketAddr},
    process::Stdio,
    time::Duration,
};

use anyhow::Context;
use client::Members;
use config::Credentials;
use console::Console;
use inspect::Source;
use process::command::wait_for_signal;
use tempfile::NamedTempFile;
use tokio::{net::TcpListener, process::Command, task::spawn_blocking, time::sleep};

use super::{
    connect,
    grammar::{Inspect, UiFlags},
    print,
    undo::plan_folder,
};
use crate::secret::{Secret, own_home};

/// With a fixed port, a link to a page also works in the console of a colleague.
const DEFAULT_PORT: u16 = 2391;
/// How long a browser has to start, and to read the file with the link.
const LAUNCH_TIME: Duration = Duration::from_secs(60);

pub(super) async fn run(command: &Inspect, flags: &UiFlags) -> anyhow::Result<()> {
    let archive = match archiver::open_source(&command.source).await? {
        Some(Source::Archive(archive)) => Some(archive),
        _ => None,
    };
    let listener = bind(flags.listen).await?;
    // A browser keeps the secret for whatever serves this port later. So it must end with this process.
    let secret = Secret::random();
    let link = secret.link(&format!("http://{}", listener.local_addr()?));
    let console = Console::new(console::Options {
        has_secret: Box::new(move |headers, uri| secret.is_in(headers, uri)),
        cluster: connect(command)?,
        members: Members::new(&command.client)?.with_discovery(flags.cluster),
        user: match &command.client.credentials {
            Some(Credentials::Password { name, .. }) => Some(name.clone()),
            _ => None,
        },
        archive,
        allows_writes: flags.write,
        // A console that only reads saves no plan, and must start without a folder for them.
        plan_folder: if flags.write {
            plan_folder(&command.source)?
        } else {
            command
                .source
                .scratch_dir
                .clone()
                .unwrap_or_else(env::temp_dir)
        },
    });

    let mode = if flags.write {
        "It can change keys."
    } else {
        "It only reads; start it with --write to edit and undo."
    };
    note!("The console runs until ctrl-C. {mode} Keep its link secret: it has your rights.");
    print(&format!("{link}\n"))?;

    let launch = async {
        // Without xdg-open, the user opens the printed link.
        if let Ok(_page) = open_browser(&link) {
            sleep(LAUNCH_TIME).await;
        }
        future::pending().await
    };
    let input_end = async { spawn_blocking(|| io::copy(&mut io::stdin(), &mut io::sink())).await };
    tokio::select! {
        served = axum::serve(listener, console.router()) => served.context("could not serve the console"),
        signal = wait_for_signal() => signal,
        _ = input_end, if flags.exit_with_stdin => Ok(()),
        never = launch, if !flags.no_browser && has_desktop() => never,
    }
}

/// Other users can see the arguments of a process. So the browser gets the name of a private file that leads to the link.
fn open_browser(link: &str) -> io::Result<NamedTempFile> {
    // A browser from a snap, as on Ubuntu, can read neither /tmp nor the hidden files of the home.
    let folder = own_home().unwrap_or_else(env::temp_dir);
    let mut page = tempfile::Builder::new()
        .prefix("cairn-console-")
        .suffix(".html")
        .tempfile_in(folder)?;
    writeln!(
        page,
        r#"<!DOCTYPE html><title>Cairn</title><meta http-equiv="refresh" content="0;url={link}">"#
    )?;
    Command::new("xdg-open")
        .arg(page.path())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok(page)
}

async fn bind(address: Option<SocketAddr>) -> anyhow::Result<TcpListener> {
    // Each of the addresses is tried until one is free.
    let defaults = [DEFAULT_PORT, 0].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let addresses = address.as_ref().map_or(&defaults[..], std::slice::from_ref);
    let bound = TcpListener::bind(addresses).await;
    bound.with_context(|| {
        format!(
            "could not listen on {}; choose another --listen",
            addresses[0]
        )
    })
}

fn has_desktop() -> bool {
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY"]
        .iter()
        .any(|name| env::var_os(name).is_some());
    has_display && io::stdout().is_terminal()
}
