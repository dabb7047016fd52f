//! `cairn ui`: connects the crate `console` to a cluster and a socket, and opens a browser.

use std::{
    env,
    io::{self, IsTerminal},
    net::{Ipv4Addr, SocketAddr},
    process::Stdio,
};

use anyhow::Context;
use client::Members;
use config::Credentials;
use console::Console;
use inspect::Source;
use process::command::wait_for_signal;
use tokio::{net::TcpListener, process::Command, task::spawn_blocking};

use super::{
    connect,
    grammar::{Inspect, UiFlags},
    print,
    undo::plan_folder,
};

/// With a fixed port, a link to a page also works in the console of a colleague.
const DEFAULT_PORT: u16 = 2391;

pub(super) async fn run(command: &Inspect, flags: &UiFlags) -> anyhow::Result<()> {
    let archive = match archiver::open_source(&command.source).await? {
        Some(Source::Archive(archive)) => Some(archive),
        _ => None,
    };
    let console = Console::new(console::Options {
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

    let listener = bind(flags.listen).await?;
    let origin = format!("http://{}", listener.local_addr()?);
    let mode = if flags.write {
        "It can change keys."
    } else {
        "It only reads; start it with --write to edit and undo."
    };
    note!("The console runs until ctrl-C. {mode} Keep its link secret: it has your rights.");
    print(&format!("{origin}{}\n", console.login_path()))?;
    if !flags.no_browser && has_desktop() {
        // Other users can see the arguments of a process, so this link works only once.
        let link = format!("{origin}{}", console.single_use_login_path());
        let mut open = Command::new("xdg-open");
        // Without xdg-open, the user opens the printed link.
        let _ = open
            .arg(link)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
    }

    let input_end = async { spawn_blocking(|| io::copy(&mut io::stdin(), &mut io::sink())).await };
    tokio::select! {
        served = axum::serve(listener, console.router()) => served.context("could not serve the console"),
        signal = wait_for_signal() => signal,
        _ = input_end, if flags.exit_with_stdin => Ok(()),
    }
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
