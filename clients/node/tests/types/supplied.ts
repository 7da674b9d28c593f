// The names that the manual leaves to its reader.
import type { Express as Application, RequestHandler } from "express";
import type * as quorate from "quorate";

declare global {
  namespace Express {
    interface Request {
      user?: { id: string };
      customer: { id: string };
    }
  }
  const app: Application;
  const authenticate: RequestHandler;
  const client: quorate.Client;
  const expressMiddleware: typeof quorate.expressMiddleware;
  const customer: string;
  const billing: { subscription(id: string): Promise<{ status: string; plan: string; anchor?: Date; nextPlan?: string; changesAt?: Date }> };
  const reports: { find(name: unknown): Promise<object | undefined>; createOnce(name: unknown, body: unknown): Promise<object> };
}
