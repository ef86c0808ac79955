// Copies standard input to a TLS session, and the session to standard output: tls HOST:PORT
//
// The variable SSL_CERT_FILE names the trusted CA.
package main

import (
	"crypto/tls"
	"io"
	"log"
	"os"
)

func main() {
	session, err := tls.Dial("tcp", os.Args[1], nil)
	if err != nil {
		log.Fatal(err)
	}
	go io.Copy(session, os.Stdin)
	_, err = io.Copy(os.Stdout, session)
	log.Fatal("the session ended: ", err)
}
