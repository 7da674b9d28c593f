// The members that authentication and the limiter add to a request, as Passport and Fastify have applications declare it.
import "fastify";

declare global {
  namespace Express {
    interface User {
      id: number;
    }
  }
}

declare module "fastify" {
  interface FastifyRequest {
    user: { id: number } | null;
    quorate?: import("quorate").Decision;
  }
}
