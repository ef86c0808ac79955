//! The backends and the proxies to compare with. Downloads use port 8080, by which their socket is found, and small
//! requests use port 8081.

use harness::{Backend, Lab, web_address};

pub fn web_servers(lab: &Lab, program: &str) -> [Backend; 2] {
    ["a", "b"].map(|host| if program == "apache" { apache(lab, host) } else { nginx(lab, host) })
}

fn nginx(lab: &Lab, host: &'static str) -> Backend {
    let site = format!(
        "sendfile on; server {{ listen 8080; listen 8081; root $WORK;
         location = /paced {{ limit_rate 1m; sendfile_max_chunk 16k; }}
         location = /differs {{ alias $WORK/differs-{host}; }} }}"
    );
    Backend::nginx(lab, host, 8080, &site)
}

fn apache(lab: &Lab, host: &'static str) -> Backend {
    let (name, address) = (format!("apache-{host}"), web_address(host));
    let file = format!("LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
         LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
         ServerName {host}\nServerRoot $WORK\nDefaultRuntimeDir $WORK\nPidFile {name}.pid\nErrorLog {name}.err
         User nobody\nGroup nogroup\nStartServers 1\nListen {address}:8080\nListen {address}:8081
         DocumentRoot $WORK\nEnableSendfile on\nMaxKeepAliveRequests 0\nKeepAliveTimeout 75");
    lab.write(&name, &file);
    let line = format!("rm -f {name}.pid; apache2 -DFOREGROUND -f \"$WORK/{name}\"");
    Backend::start(lab, &name, host, 8080, &line)
}

/// Starts HAProxy or nginx. Both parse HTTP, and try the other backend whenever they can.
pub fn proxy(lab: &Lab, name: &str) -> Backend {
    let [a, b] = ["a", "b"].map(web_address);
    if name == "nginx" {
        // With the file on the proxy's disk, no backend would be in the middle of a response.
        let site = |(port, keepalive)| {
            format!("upstream to{port} {{ server {a}:{port} max_fails=0; server {b}:{port} max_fails=0; {keepalive} }}
                 server {{ listen {port}; location / {{ proxy_pass http://to{port}; proxy_http_version 1.1;
                 proxy_set_header Connection ''; proxy_next_upstream error timeout invalid_header;
                 proxy_max_temp_file_size 0; }} }}")
        };
        let sites = [(8080, ""), (8081, "keepalive 16;")].map(site).concat();
        return Backend::nginx(lab, "backend", 8080, &sites);
    }
    let head = "global\nmaxconn 200\ndefaults\nmode http\nbalance roundrobin\ntimeout connect 5s
        timeout client 60s\ntimeout server 60s\nretries 3\noption redispatch 1\nretry-on all-retryable-errors\n";
    let site =
        |port| format!("listen to{port}\nbind :{port}\nserver a {a}:{port}\nserver b {b}:{port}\n");
    lab.write("haproxy.conf", &format!("{head}{}{}", site(8080), site(8081)));
    Backend::start(lab, "haproxy", "backend", 8080, "haproxy -db -f haproxy.conf")
}
