import { type CanActivate, Controller, type ExecutionContext, Get, Module, Req, UnauthorizedException, UseGuards } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import type { NestExpressApplication } from "@nestjs/platform-express";
import type { Request } from "express";
import { Client, type ClientOptions, type MiddlewareLimit, addressKey, expressMiddleware, nestGuard } from "quorate";

type UserRequest = Request & { user?: { id: number } };

const LIMITS: MiddlewareLimit<UserRequest>[] = [
  { policy: "per-user", key: (request) => request.user?.id, skip: (request) => !request.user },
  { policy: "global", key: () => "everyone" },
];
const SEARCH: MiddlewareLimit<UserRequest> = { policy: "search", key: (request) => request.user?.id ?? addressKey(request) };

/** Your authentication. Here, "token-7" belongs to user 7. */
class AuthGuard implements CanActivate {
  constructor(private readonly options = { optional: false }) {}

  canActivate(context: ExecutionContext): boolean {
    const request = context.switchToHttp().getRequest<UserRequest>();
    const id = request.headers.authorization?.match(/^Bearer token-(\d{1,3})$/)?.[1];
    if (id) request.user = { id: Number(id) };
    else if (request.headers.authorization || !this.options.optional) throw new UnauthorizedException();
    return true;
  }
}

export async function createApp(onDecision?: ClientOptions["onDecision"]): Promise<NestExpressApplication> {
  const client = new Client({ url: process.env.QUORATE_URL, onDecision });
  // A route's own limits join the one check.
  const limit = (...own: MiddlewareLimit<UserRequest>[]) => nestGuard({ client, limits: [...LIMITS, ...own] });
  const optional = new AuthGuard({ optional: true });

  @Controller()
  class ApiController {
    @Get("health") health() { return "ok"; }
    @Get("items") @UseGuards(optional, limit()) items() { return []; }
    @Get("search") @UseGuards(optional, limit(SEARCH)) search() { return []; }
    @Get("me") @UseGuards(new AuthGuard(), limit()) me(@Req() request: UserRequest) { return request.user; }
  }
  @Module({ controllers: [ApiController] })
  class AppModule {}

  const app = await NestFactory.create<NestExpressApplication>(AppModule, { logger: ["error", "warn"] });
  app.set("trust proxy", (process.env.TRUSTED_PROXIES ?? "10.0.0.0/8") || false);
  const exposedHeaders = ["Retry-After", "X-RateLimit-Limit", "X-RateLimit-Remaining", "X-RateLimit-Reset"];
  app.enableCors({ origin: ["https://app.example.com"], exposedHeaders });
  // Guards authentication and every route. Its limit joins the check of the next limiter.
  const skip = (request: Request) => /^\/(health|metrics)\/?$/i.test(request.path);
  app.use(expressMiddleware({ client, policy: "per-address", ifUnchecked: true, skip }));
  return app;
}

if (process.argv[1] === import.meta.filename) {
  const app = await createApp();
  await app.enableShutdownHooks().listen(process.env.PORT ?? 3000, process.env.HOST ?? "127.0.0.1");
}
