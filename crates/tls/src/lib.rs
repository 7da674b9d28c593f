//! Certificates, identities and TLS configuration, shared by the node, the client and the command-line tool.
