//! Generates `docs/admin-api.md` from the router and the doc comments of its handlers.

use crate::page::{self, header, read, row};
use crate::source::{between, files, identifier, item, members};

const SERVER: &str = "controlplane/admin/src/server.rs";

/// Returns the path, method and handler of each route.
fn routes(server: &str) -> Vec<(&str, String, &str)> {
    let routes = server.split(".route(").skip(1).map(|route| {
        let (path, rest) = route.split_once(',').expect(route);
        let (method, handler) = rest.trim_start().split_once('(').expect(route);
        (path.trim().trim_matches('"'), method.to_uppercase(), identifier(handler))
    });
    routes.collect()
}

#[test]
fn admin_api_page_is_current() {
    let server = read(SERVER);
    let types: String = files("controlplane/admin/src", ".rs").iter().map(|it| read(it)).collect();
    let mut text = header(&["request", "result", "parameters"]);
    for (path, method, handler) in routes(&server) {
        let declaration = format!("async fn {handler}<");
        let doc = item(&server, &declaration).doc;
        assert!(!doc.is_empty(), "the handler of {path} needs a doc comment");
        let arguments = between(&server, &declaration, "-> Response").expect(handler);
        if let Some(query) = between(arguments, "Query<", ">") {
            for field in members(&types, &format!("struct {query}")) {
                let name = format!("`{}`", field.name());
                assert!(doc.contains(&name), "the doc comment of `{handler}` omits {name}");
            }
        }
        let (result, parameters) = doc.split_once(" Parameters: ").unwrap_or((&doc, ""));
        text += &row(&[&format!("`{method} {path}`"), result, parameters.trim_end_matches('.')]);
    }
    page::check("docs/admin-api.md", &text);
}

#[test]
fn not_found_message_lists_every_route() {
    let server = read(SERVER);
    let message = between(&server, "\"unknown path: ", "\"").expect("the 404 message");
    for (path, ..) in routes(&server) {
        assert!(message.split([' ', ',']).any(|word| word == path), "the 404 message omits {path}");
    }
}
