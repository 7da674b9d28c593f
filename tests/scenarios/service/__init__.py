"""A service with a Rust, a Python and a Node instance, whose bills must equal what its handlers served."""
