export interface TestClusterOptions {
  /** The application's policy file, or several. The cluster has no other policies. */
  policies: string | URL | readonly (string | URL)[];
  /** The directory that has `quorated` and `quorate`. By default they are found on the `PATH`. */
  binaries?: string | undefined;
}

export interface TestCluster {
  /** The URL of the HTTP API, for the client's `url`. */
  readonly url: string;
  /** Stops the cluster, and deletes its data. A cluster that is still running stops when the process exits. */
  stop(): Promise<void>;
}

/** Starts `quorated dev` with one node on free ports of 127.0.0.1, and resolves once it enforces the policies. */
export function startCluster(options: TestClusterOptions): Promise<TestCluster>;
