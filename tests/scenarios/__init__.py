"""One file of scenarios, run through every client."""
