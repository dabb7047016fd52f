//! What surrounds each page: the head, the navigation and the title.

use axum::response::Html;
use maud::{DOCTYPE, Markup, html};

use crate::App;

/// An entry of the navigation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    Overview,
    Keys,
    Space,
    Load,
    Locks,
}

/// Each section with its path, its name, and the outline of its icon in a square of 24.
const SECTIONS: [(Section, &str, &str, &str); 5] = [
    (Section::Overview, "/", "Overview", "M3 12h4l3-8 4 16 3-8h4"),
    (
        Section::Keys,
        "/keys",
        "Keys",
        "M4 5h8M8 5v14h4M8 12h4M15 12h5M15 19h5",
    ),
    (
        Section::Space,
        "/space",
        "Space",
        "M4 4h16v16H4zM13 4v16M13 13h7",
    ),
    (
        Section::Load,
        "/load",
        "Load",
        "M5 20v-6M10 20V5M15 20v-9M20 20v-4",
    ),
    (
        Section::Locks,
        "/locks",
        "Locks",
        "M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3",
    ),
];

pub(crate) struct Page {
    /// For the browser's tab.
    title: String,
    /// The heading, if it is more than the title.
    heading: Option<Markup>,
    /// Links and buttons beside the heading.
    actions: Markup,
    body: Markup,
}

impl Page {
    pub fn new(title: impl Into<String>, body: Markup) -> Self {
        Self {
            title: title.into(),
            heading: None,
            actions: Markup::default(),
            body,
        }
    }

    pub fn with_heading(mut self, heading: Markup) -> Self {
        self.heading = Some(heading);
        self
    }

    pub fn with_actions(mut self, actions: Markup) -> Self {
        self.actions = actions;
        self
    }
}

pub(crate) fn render(app: &App, current: Section, page: &Page) -> Markup {
    let body = html! {
        a.skip href="#main" { "Skip to the content" }
        header.sidebar {
            a.brand href="/" { img src="/assets/icon.svg" alt="" width="26" height="26"; "Cairn" }
            nav aria-label="Sections" {
                @for (index, (section, path, name, icon)) in SECTIONS.into_iter().enumerate() {
                    a href=(path) data-key=(index + 1) aria-current=[(section == current).then_some("page")] {
                        svg viewBox="0 0 24 24" aria-hidden="true" { path d=(icon) {} }
                        (name)
                        kbd aria-hidden="true" { (index + 1) }
                    }
                }
            }
            div.session {
                @for member in app.options.members.configured() { code { (member.endpoint) } }
                @if app.options.allows_writes { span.badge.warning { "can write" } } @else { span.badge { "read-only" } }
                p #connection role="status" {}
                div.actions {
                    button #pause type="button" aria-pressed="false" { "Pause" }
                    button #theme type="button" { "Light / dark" }
                }
            }
        }
        main #main tabindex="-1" {
            div.title {
                h1 { @if let Some(heading) = &page.heading { (heading) } @else { (page.title) } }
                div.actions { (page.actions) }
            }
            (page.body)
        }
    };
    document(&page.title, &body)
}

/// The page for a request that is not served. It shows nothing about the cluster.
pub(crate) fn refusal(title: &str, advice: &str) -> Html<String> {
    let body = html! {
        main.refusal {
            img src="/assets/icon.svg" alt="" width="48" height="48";
            h1 { (title) }
            p { (advice) }
        }
    };
    Html(document(title, &body).into_string())
}

/// The page for a request without the secret, which each click on a link is. If the browser has the secret, the script
/// replaces this page with the requested one.
pub(crate) fn login() -> Html<String> {
    let body = html! {
        main #login.refusal {
            img src="/assets/icon.svg" alt="" width="48" height="48";
            h1 { "This browser is not logged in" }
            p { "Open the link that 'cairn ui' has printed in your terminal, then return to this address. Each start prints a new link." }
            noscript { "The console needs JavaScript." }
        }
    };
    Html(document("Console", &body).into_string())
}

fn document(title: &str, body: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Cairn" }
                link rel="icon" href="/assets/icon.svg";
                link rel="stylesheet" href="/assets/console.css";
                script src="/assets/session.js" {}
                script src="/assets/console.js" {}
            }
            body { (body) }
        }
    }
}
